"""The end of an attempt, and which operation it wakes."""

from dataclasses import replace

import pytest
from django.db.models import F

from operations.errors import ClaimLost
from operations.models import Attempt, IdempotencyRecord, Operation
from operations.store.claiming import claims
from operations.store.database import fetch_one
from operations.store.ending import deferral, rescue, settlement
from operations.store.ending.ending_types import Dead, Defer, Done, Retry
from operations.store.running import heartbeats
from operations.store.waiting import outbox
from tests.lab.accepting import accept
from tests.lab.scripted.models import Effect
from tests.operations.store.steps import FAILURE, RETENTION, claim, expire, state_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]


@pytest.mark.quick
def test_settle_needs_the_epoch_and_writes_nothing_without_it() -> None:
    """A worker that lost its claim can neither settle nor fence; its effects are undone."""
    id = accept("scripted.split", publish=False)
    stale = claim(id, "scripted.split")
    expire(id)
    rescue.rescue_expired()
    fresh = claim(id, "scripted.split", by="node/2.2#b")
    with pytest.raises(ClaimLost), stale.fenced():
        Effect.objects.create(operation_id=id, epoch=stale.epoch)
    for ending in (Done(None), Retry(FAILURE, 0), Dead(FAILURE)):
        with pytest.raises(ClaimLost):
            settlement.settle(stale.row, ending, retention=RETENTION)
    with pytest.raises(ClaimLost):
        deferral.defer(stale.row, Defer(1, "", began=True))
    assert not heartbeats.renew_all([stale.row])
    assert state_of(id) == "running"
    assert Effect.objects.count() == 0
    assert Attempt.objects.get().outcome == "lost"
    with fresh.fenced():
        Effect.objects.create(operation_id=id, epoch=fresh.epoch)
        fresh.finish()
    assert state_of(id) == "done"


@pytest.mark.quick
def test_done_commits_with_the_effect_or_not_at_all() -> None:
    """An error after the effect undoes it."""
    id = accept(publish=False)
    held = claim(id)
    with pytest.raises(ZeroDivisionError), held.fenced():
        Effect.objects.create(operation_id=id, epoch=held.epoch)
        held.finish()
        raise ZeroDivisionError
    assert (state_of(id), Effect.objects.count(), held.ended) == ("running", 0, None)


@pytest.mark.parametrize(("waited", "ran"), [(0, 0), (0.005, 0), (0.03, 0), (0, 0.03), (2, 0)])
def test_a_key_is_kept_for_the_whole_retention_after_the_end(waited, ran):
    """The times are shares of the retention."""

    def backdate(share):
        Operation.objects.update(created_at=F("created_at") - share * RETENTION)
        IdempotencyRecord.objects.update(expires_at=F("expires_at") - share * RETENTION)

    id = accept(publish=False)
    IdempotencyRecord.objects.update(expires_at=F("created_at") + 1.02 * RETENTION)
    backdate(waited)
    row = claim(id).row
    backdate(ran)
    row = replace(row, received_at=row.received_at - ran * RETENTION.total_seconds())
    settlement.settle(row, Done(None), retention=RETENTION)
    record = IdempotencyRecord.objects.get()
    assert record.expires_at >= record.operation.finished_at + RETENTION


@pytest.mark.parametrize(
    "end",
    [
        lambda row: settlement.settle(row, Done(None), retention=RETENTION),
        lambda row: settlement.settle(row, Retry(FAILURE, 60), retention=RETENTION),
        lambda _: rescue.rescue_claims_of("node/1.1"),
        lambda _: rescue.end_stopped_claims_of("node/1.1", revoked=True),
    ],
)
def test_the_history_says_since_when_the_attempt_could_have_started(end):
    row = claim(accept(publish=False)).row
    end(row)
    assert Attempt.objects.get().ready_at == row.created_at


@pytest.mark.parametrize("parked", [True, False])
def test_the_next_on_a_resource_is_written_only_if_it_is_parked(parked):
    running, waiting = claim(accept(publish=False, on="r")), accept(publish=False, on="r")
    Operation.objects.filter(pk=waiting).update(parked=parked)
    read = "SELECT ctid, NOT parked AS is_due FROM operations_operation WHERE id = %(id)s"
    before = fetch_one(read, {"id": waiting})
    (woken,) = settlement.settle(running.row, Done(None), retention=RETENTION)
    assert woken.id == waiting
    after = fetch_one(read, {"id": waiting})
    assert (after["is_due"], after["ctid"] != before["ctid"]) == (True, parked)


def test_those_that_find_the_resource_busy_are_deferred_and_one_is_woken() -> None:
    """Of many that wait, only the oldest."""
    ids = [accept(publish=False, on="r") for _ in range(4)]
    running = claim(ids[0])
    for id in ids[1:]:
        assert claims.claim(id, "scripted.local", claimed_by="n/1.1#b", fifo=False) is None
        assert deferral.set_aside(id, "scripted.local") is not None
    woken = settlement.settle(running.row, Done(None), retention=RETENTION)
    assert [envelope.id for envelope in woken] == [ids[1]]


@pytest.mark.quick
def test_fifo_keeps_a_younger_one_behind_an_older_one() -> None:
    """Also while the older one waits for its retry."""
    older, younger = (accept("scripted.fifo", publish=False, on="r") for _ in range(2))
    assert claims.claim(younger, "scripted.fifo", claimed_by="n/1.1#b", fifo=True) is None
    row = claim(older, "scripted.fifo").row
    assert settlement.settle(row, Retry(FAILURE, 60), retention=RETENTION) == []
    assert claims.claim(younger, "scripted.fifo", claimed_by="n/1.1#b", fifo=True) is None
    assert outbox.enqueue_due(["scripted.fifo"], 10) == [], "it was sent, but cannot start"


def test_without_fifo_the_younger_one_starts_while_the_older_one_waits() -> None:
    """The default."""
    older, younger = (accept(publish=False, on="r") for _ in range(2))
    woken = settlement.settle(claim(older).row, Retry(FAILURE, 60), retention=RETENTION)
    assert [envelope.id for envelope in woken] == [younger]
    claim(younger)
