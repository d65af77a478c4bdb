"""The history of purchases, with what only they have: calls, invalidations, a compensation."""

import pytest

from operations.models import DeadLetter, Operation
from operations.operators.dead_letters import review
from operations.operators.diagnostics.figures.history import Event, history
from tests.lab.accepting import operator
from tests.purchases.market import Market

pytestmark = pytest.mark.slow


def named(events: list[Event], what: str) -> list[Event]:
    return [event for event in events if event.what == what]


def test_it_tells_of_calls_and_of_what_became_invalid(market: Market) -> None:
    """In the order in which they happened."""
    events = history(market.buy())
    whats = [event.what for event in events]
    began, called = whats.index("attempt began"), whats.index("called payments")
    ended = whats.index("attempt ended: done")
    assert began < called < ended
    assert events[called].details["result"] == "success"
    assert "sku-a" in events[ended].details["invalidated"]


def test_it_tells_of_a_discard_and_its_compensation(market: Market) -> None:
    """Each of the two operations leads to the other one."""
    market.sandbox.faults(gateway={"mode": "drop_reply", "reads": True})
    dead = market.buy()
    market.sandbox.faults()
    letter = DeadLetter.objects.get()
    assert review.discard(letter, by=operator("ada"), reason="unwanted") == "discarding"
    undoing = Operation.objects.exclude(pk=dead.pk).get()
    market.work(undoing.pk, undoing.kind)
    events = history(Operation.objects.get(pk=dead.pk))
    assert named(events, "called payments")[1].details["result"] == "failure"
    assert named(events, "discarding")[0].details["by"] == "ada"
    assert named(events, "compensation ended: done")[0].about == undoing
    (accepted,) = named(history(undoing), "accepted, to undo another operation")
    assert accepted.about == dead
