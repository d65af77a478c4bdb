"""Names that are imported only under ``TYPE_CHECKING``, wherever Sekali reads annotations."""

import sys
from functools import wraps
from types import ModuleType
from typing import TYPE_CHECKING

import pytest
from django.http import HttpResponse

from locks import leased
from locks.cache import cached
from operations import testing
from operations.api import idempotent
from operations.celery.calls.arguments import accepted_parameters
from operations.operators.diagnostics import checks
from operations.testing.faults import effects
from tests.lab.durable.applications import durable_app
from tests.lab.durable.bulk_runs import task
from tests.operations.running.attempts.running import failures

if TYPE_CHECKING:
    from nowhere import Missing

__all__ = ["durable_app", "task"]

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


@pytest.mark.usefixtures("database", "locks")
def test_a_decorated_task_with_such_names_runs(task):
    def passing_on(function):
        @wraps(function)
        def wrapper(*args, **kwargs):
            return function(*args, **kwargs)

        return wrapper

    @task("label", autoretry_for=(OSError,))
    @passing_on
    def label(number: Missing) -> Missing:
        return count(number)

    @leased("box:{number}", ttl=5)
    @cached(name="count", ttl=5)
    def count(number: Missing) -> Missing:
        return number + 1

    result = label.delay(1)
    testing.drain()
    assert result.get(timeout=0) == 2
    assert list(accepted_parameters(label).parameters) == ["args", "kwargs"]


@pytest.mark.usefixtures("database")
def test_a_view_with_such_names_runs_once(rf):
    requests = []

    @idempotent(atomic=True, scope=lambda _: "shop")
    def order(request: Missing) -> Missing:
        requests.append(request)
        return HttpResponse(status=201)

    for _ in range(2):
        assert order(rf.post("/", headers={"Idempotency-Key": "k" * 32})).status_code == 201
    assert len(requests) == 1


def test_the_check_of_leases_reads_such_a_function():
    @leased("box:box_id", ttl=5)
    def label(box_id: Missing) -> Missing: ...

    (warning,) = checks._lease_keys_without_braces("label", label)
    assert "box_id without braces" in warning.msg


def test_the_audit_names_the_arguments_of_such_a_function():
    def charge(total: Missing) -> Missing: ...

    assert effects._by_name(charge, [5], {})["total"] == 5
