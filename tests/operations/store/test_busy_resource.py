"""Operations that wait because others are on their resource."""

from collections.abc import Callable
from datetime import timedelta

import pytest
from django.db.models.functions import Now

from operations.engine.broker import get_broker
from operations.models import Operation
from operations.running.dispatch.dispatcher import Dispatcher
from operations.store.controls import kind_controls
from operations.store.ending import cancellation, deferral, settlement
from operations.store.ending.ending_types import Done
from operations.store.waiting import unknown_kinds
from tests.lab.accepting import accept, operator, owner
from tests.lab.services import ValkeyServer
from tests.operations.store.steps import RETENTION, claim, state_of
from tests.operations.store.strict_kind import KIND as STRICT
from tests.operations.store.strict_kind import accept_one, due, kill

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]

LONG_AGO = Now() - timedelta(days=2)


@pytest.mark.parametrize(
    "end",
    [
        lambda id: (cancellation.cancel(id, owner=owner(), versions=None) or ({}, None))[1],
        lambda id: cancellation.cancel_for_operator([id])[1],
        lambda id: unknown_kinds.give_up("", id).woken,
    ],
    ids=["cancel", "operator", "expire"],
)
def test_the_end_of_one_that_only_waited_wakes_none_while_another_runs(
    end: Callable[..., object],
) -> None:
    """The woken one would find the resource busy. It is woken by the one that runs."""
    running, waiting, following = (accept(publish=False, on="r") for _ in range(3))
    Operation.objects.filter(pk=waiting).update(deferred_since=LONG_AGO)
    row = claim(running).row
    assert end(waiting) == []
    assert state_of(waiting) != "pending"
    woken = settlement.settle(row, Done(None), retention=RETENTION)
    assert [envelope.id for envelope in woken] == [following]


def test_control_without_another_that_runs_the_next_one_is_woken() -> None:
    waiting, following = (accept(publish=False, on="r") for _ in range(2))
    cancelled = cancellation.cancel(waiting, owner=owner(), versions=None)
    assert cancelled is not None
    assert [envelope.id for envelope in cancelled[1]] == [following]


def test_waiting_for_others_is_no_deferral() -> None:
    """So an operation that was deferred once does not die of it, however long the others take."""
    first, second = (accept(publish=False, on="r") for _ in range(2))
    claim(first)
    Operation.objects.filter(pk=second).update(deferred_since=LONG_AGO)
    assert deferral.set_aside(second, "scripted.local") is not None
    row = Operation.objects.get(pk=second)
    assert (row.state, row.deferrals, row.deferred_since) == ("pending", 0, None)


def test_one_that_keeps_the_order_need_not_wait_for_those_that_a_dead_one_blocks() -> None:
    """Dispatcher and claim agree. Otherwise it would be sent again and again."""
    dead = accept_one("scripted.local")
    accept_one(STRICT)
    later = accept_one("scripted.fifo")
    assert [envelope.id for envelope in kill(dead, "scripted.local")] == [later]
    claim(later, "scripted.fifo")


@pytest.mark.parametrize("control", [{"paused": True}, {"max_running": 1}, {}])
def test_a_kind_that_may_not_be_sent_does_not_hold_up_others_on_the_same_resource(
    control: dict[str, int], broker: ValkeyServer
) -> None:
    """Since it is paused, or as many run as may."""
    if control:
        claim(accept_one("scripted.local", on="elsewhere"))
        kind_controls.change("scripted.local", operator(), "a test", **control)
    first, second = accept_one("scripted.local"), accept_one("scripted.split")
    assert Dispatcher(get_broker()).round() == 1
    assert due() == [second if control else first]
