"""What a pydantic model keeps for itself does not make it too large, or impossible, to store."""

import threading
from functools import cached_property

import pydantic
import pytest

from operations import operation, testing
from operations.calling.submission import submit
from operations.definitions import encoding
from operations.models import Operation
from tests.operations.running.attempts.running import failures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]


class Report(pydantic.BaseModel):
    title: str
    lines: dict[str, list[str]] = {"sums": []}
    _cache = pydantic.PrivateAttr(default=None)
    _length: int

    def model_post_init(self, _context):
        self.title += "!"
        self.lines["sums"].append("total")
        self._length = 1

    @cached_property
    def text(self):
        return "x" * 2_000_000


def with_cache(cache):
    report = Report(title="a")
    report._cache = cache
    return report


def with_text():
    report = Report(title="a")
    assert report.text
    return report


@pytest.mark.django_db
@pytest.mark.parametrize(
    "make",
    [
        lambda: with_cache("x" * 2_000_000),
        lambda: with_cache("é" * 200_000),
        lambda: with_cache(threading.Lock()),
        with_text,
    ],
)
def test_as_an_argument_the_result_of_a_step_and_a_result(make):
    @operation("t.report", atomic=False)
    def build(claim, given: Report) -> list[Report]:
        return [given, claim.step("make", make), make()]

    handle = build.enqueue(make())
    testing.drain()
    assert not failures()
    assert [each._length for each in handle.wait(0)] == [1] * 3
    restored = encoding.decode(encoding.Writer(1000).encode(make()))
    assert (restored.title, restored.lines) == ("a!", {"sums": ["total"]})


class Shelf(pydantic.BaseModel):
    invoices: list[Invoice]
    _first = None

    def model_post_init(self, _context):
        self._first = self.invoices[0]


def test_a_model_may_contain_one_that_cannot_be_copied():
    shelf = encoding.decode(encoding.Writer(1000).encode(Shelf(invoices=[Invoice(gross=1)])))
    assert shelf._first is shelf.invoices[0]


class Invoice(pydantic.BaseModel):
    gross: int
    _net: int = 0
    _lock = pydantic.PrivateAttr(default_factory=threading.Lock)

    @pydantic.model_validator(mode="after")
    def split(self):
        self._net = self.gross - 19
        return self


@pytest.mark.django_db
def test_a_request_is_validated_again_if_its_private_attributes_cannot_be_stored():
    @operation("t.bill")
    def bill(invoice: Invoice) -> int:
        return invoice._net

    submit("t.bill", key="k", data={"invoice": {"gross": 119}})
    testing.drain()
    assert Operation.objects.get().result == 100


def test_they_are_kept_if_they_fit_and_fields_still_count():
    assert encoding.decode(encoding.Writer(1000).encode(with_cache([1])))._cache == [1]
    with pytest.raises(encoding.TooLarge):
        encoding.to_text(Report(title="x" * 1000), 1000)
