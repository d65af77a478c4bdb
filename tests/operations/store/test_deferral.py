"""Deferring an operation that has been claimed."""

from datetime import timedelta

import pytest
from django.db.models import F

from operations import operation
from operations.definitions import registry
from operations.engine.store.first_due import Fronts
from operations.models import DeadLetter, KindControl, Operation
from operations.store.ended import dead_letters
from operations.store.ending import cancellation, deferral, settlement
from operations.store.ending.ending_types import Defer, Retry
from operations.store.waiting import outbox, unknown_kinds
from tests.lab.accepting import accept, backlog, owner
from tests.operations.store.steps import FAILURE, RETENTION, claim

HOUR = timedelta(hours=1)

pytestmark = pytest.mark.django_db


def test_deferring_before_the_handler_began_leaves_no_trace_of_the_claim() -> None:
    """An operation that has never run can still be cancelled."""
    id = accept(publish=False)
    deferral.defer(claim(id).row, Defer(0, "", began=False))
    row = Operation.objects.get(pk=id)
    assert (row.epoch, row.attempts, row.started_at, row.deferrals) == (None, 0, None, 1)
    assert row.deferred_since is not None
    assert cancellation.cancel(id, owner=owner(), versions=None) is not None


def test_deferring_a_later_claim_restores_the_epoch_of_the_earlier() -> None:
    id = accept(publish=False)
    first = claim(id)
    settlement.settle(first.row, Retry(FAILURE, 0), retention=RETENTION)
    deferral.defer(claim(id).row, Defer(0, "", began=False))
    row = Operation.objects.get(pk=id)
    assert (row.epoch, row.attempts) == (first.epoch, 1)


def hours_later(hours):
    columns = ("deferred_since", "not_before", "due_at", "sent_at")
    Operation.objects.update(**{column: F(column) - hours * HOUR for column in columns})
    KindControl.objects.update(unknown_since=F("unknown_since") - hours * HOUR)


def test_deferred_time_adds_up_and_time_in_the_queue_does_not():
    id = accept(publish=False)
    for _ in range(2):
        deferral.defer(claim(id).row, Defer(3600, "", began=True))
        hours_later(5)
    row = claim(id).row
    assert round((row.started_at - row.deferred_since) / HOUR) == 2


def test_operations_of_a_kind_that_no_process_knows_become_dead_letters():
    backlog(1, "test.gone")
    backlog(1, "test.gone", sent=True)
    accept(publish=False)
    hours_later(2)
    assert unknown_kinds.expire() == 0, "all dispatchers may have been down"
    hours_later(2)
    backlog(1, "test.gone")
    assert unknown_kinds.expire() == 2
    assert (
        list(DeadLetter.objects.values_list("kind", "category"))
        == [("test.gone", "unroutable")] * 2
    )
    dead_letters.replay(DeadLetter.objects.first().pk, by=None)
    assert unknown_kinds.expire() == 0


def test_one_dispatcher_that_knows_the_kind_by_an_alias_keeps_it_alive(monkeypatch):
    backlog(1, "test.old")
    unknown_kinds.expire()
    hours_later(2)
    with monkeypatch.context() as newer_version:
        newer_version.setattr(registry, "_kinds", {})

        @operation("test.new", aliases=["test.old"])
        def renamed() -> None: ...

        assert unknown_kinds.expire() == 0
        assert len(outbox.enqueue_due(list(Fronts().due(["test.old"])), 10)) == 1
    assert unknown_kinds.expire() == 0


def test_the_history_tells_since_when_an_attempt_could_have_started():
    id = accept(publish=False)
    settlement.settle(claim(id).row, Retry(FAILURE, 60), retention=RETENTION)
    row = Operation.objects.get()
    assert row.history.get().ready_at == row.created_at
