"""Names that are imported only under ``TYPE_CHECKING``, wherever Sekali reads annotations."""

import sys
from types import ModuleType

import pytest

from operations import testing
from tests.operations.running.attempts.running import failures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]

PROGRAM = """
from dataclasses import dataclass
from typing import TYPE_CHECKING, TypedDict
from locks import leased
from locks.cache.keys import Keys
from operations import Refused, operation
if TYPE_CHECKING:
    from nowhere import Missing

class Line(TypedDict):
    sizes: list[int]
    note: Missing

@dataclass
class Box:
    count: int
    note: Missing

told = []

def tell(claim: Missing, lines: Missing, boxes, other, error: Missing) -> Missing:
    told.append((lines, boxes, other))

def count(box: Missing) -> Missing:
    return box.count

@operation("t.lazy", atomic=False, on_failure=tell)
def pack(claim: Missing, lines: list[Line], boxes: list[Box], other: Missing) -> Missing:
    claim.step("count", count, boxes[0])
    raise Refused("no")

@leased("box:{number}", ttl=5)
def label(number: Missing, *, lease: Missing) -> Missing: ...

def load(number: int) -> Missing: ...

Keys("boxes", 1, "{number}", load)
pack.enqueue([{"sizes": (1, 2), "note": "a"}], [Box(1, "b")], 3)
"""


@pytest.mark.django_db
@pytest.mark.parametrize("future", ["", "from __future__ import annotations"])
def test_a_program_with_such_names_runs(monkeypatch, future):
    module = ModuleType("lazy_program")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(future + PROGRAM, vars(module))  # noqa: S102
    testing.drain()
    expected = [{"sizes": [1, 2], "note": "a"}], [module.Box(1, "b")], 3
    assert module.told == [expected], failures()
