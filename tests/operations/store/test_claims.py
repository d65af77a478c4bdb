"""Claims, on several connections at once."""

import psycopg
import pytest
from django.db import IntegrityError, connection, transaction

from operations.formats.choices import ONE_RUNNING_PER_RESOURCE
from operations.models import Heartbeat, Operation
from operations.running.attempts.claim import Claim
from operations.store.claiming import claims
from operations.store.ending import deferral, rescue, settlement
from operations.store.ending.ending_types import Retry
from operations.store.running import heartbeats
from tests.lab.accepting import accept
from tests.lab.scripted.models import Effect
from tests.lab.waiting import wait_until
from tests.operations.running.attempts.running import sql
from tests.operations.store.steps import FAILURE, RETENTION, claim, expire, in_thread

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]


@pytest.mark.quick
@pytest.mark.req("B1")
def test_a_claim_takes_an_operation_once() -> None:
    """Five deliveries, one claim."""
    id = accept(publish=False)
    rows = [
        claims.claim(id, "scripted.local", claimed_by=f"n/1.1#{n}", fifo=False) for n in range(5)
    ]
    assert [row is not None for row in rows] == [True, False, False, False, False]
    assert Operation.objects.get(pk=id).attempts == 1


def test_a_resource_counts_although_the_worker_expects_none():
    """The operation may be older than its kind's declaration."""
    request = claims.ClaimRequest("scripted.local", "n/1.1#a", fifo=False)
    first, second = accept(publish=False, on="r"), accept(publish=False, on="r")
    assert request.first_of([first], on_resources=False)[1].resource == "r"
    assert request.first_of([second], on_resources=False) == (second, None)


def test_epochs_grow_across_operations() -> None:
    """The fencing tokens of two operations can be compared."""
    first, second = accept(publish=False), accept(publish=False)
    assert claim(second).epoch < claim(first).epoch


@pytest.mark.quick
def test_a_claim_waits_for_not_before() -> None:
    """A duplicate message cannot start a retry early."""
    id = accept(publish=False)
    settlement.settle(claim(id).row, Retry(FAILURE, 60), retention=RETENTION)
    assert claims.claim(id, "scripted.local", claimed_by="n/1.1#b", fifo=False) is None
    assert deferral.set_aside(id, "scripted.local") is None


def test_a_message_of_another_kind_claims_nothing() -> None:
    id = accept(publish=False)
    assert claims.claim(id, "scripted.fifo", claimed_by="n/1.1#b", fifo=True) is None


def test_a_lost_answer_to_a_claim_is_found_again() -> None:
    """By the name of its delivery, after the connection was lost."""
    id = accept(publish=False)
    mine = claim(id, by="n/1.1#mine")
    assert claims.claim_made(id, "scripted.local", claimed_by="n/1.1#other") is None
    found = claims.claim_made(id, "scripted.local", claimed_by="n/1.1#mine")
    assert found is not None
    assert found.epoch == mine.epoch


def overtake(id):
    """Claim with a priority that an earlier claim has not seen."""
    Operation.objects.filter(pk=id).update(priority=1)
    return claim(id)


@pytest.mark.quick
def test_two_claims_of_one_resource_at_once_make_one_running() -> None:
    """The second claim waits for the first to commit, and then fails on the index."""
    first, second = accept(publish=False, on="r"), accept(publish=False, on="r")
    with transaction.atomic():
        claim(first)
        thread, answers = in_thread(lambda: overtake(second))
        wait_until(lambda: sql("SELECT count(*) FROM pg_locks WHERE NOT granted"))
    thread.join()
    assert isinstance(answers[0], IntegrityError)
    assert isinstance(answers[0].__cause__, psycopg.Error)
    assert answers[0].__cause__.diag.constraint_name == ONE_RUNNING_PER_RESOURCE
    assert Operation.objects.filter(state="running").count() == 1


@pytest.mark.quick
def test_control_without_the_index_two_run_at_once(database: str) -> None:
    """The same race without the unique index."""
    first, second = accept(publish=False, on="r"), accept(publish=False, on="r")
    with connection.cursor() as cursor:
        cursor.execute(f"DROP INDEX {ONE_RUNNING_PER_RESOURCE}")
    with transaction.atomic():
        claim(first)
        thread, answers = in_thread(lambda: overtake(second))
        thread.join()
    assert isinstance(answers[0], Claim)
    assert Operation.objects.filter(state="running").count() == 2


@pytest.mark.quick
def test_control_without_the_guard_a_worker_that_lost_its_claim_commits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """If the fence does not name the claim, the effect happens twice."""
    guard = "AND epoch = %(epoch)s AND claimed_by = %(claimed_by)s"
    assert guard in claims.FENCE
    monkeypatch.setattr(claims, "FENCE", claims.FENCE.replace(guard, ""))
    id = accept("scripted.split", publish=False)
    stale = claim(id, "scripted.split")
    expire(id)
    rescue.rescue_expired()
    fresh = claim(id, "scripted.split", by="node/2.2#b")
    for holder in (fresh, stale):
        with holder.fenced():
            Effect.objects.create(operation_id=id, epoch=holder.epoch)
    assert Effect.objects.count() == 2


@pytest.mark.quick
def test_a_heartbeat_extends_only_its_own_claim_and_only_for_a_time():
    id = accept(publish=False)
    first = claim(id).row
    assert heartbeats.renew_all([first])
    expire(id)
    assert rescue.rescue_expired() == ([], [])
    rescue.return_claims_of("node/1.1")
    second = claim(id, by="node/2.2#b").row
    expire(id)
    assert not heartbeats.renew_all([first])
    assert not claims.is_running(id, second.claimed_by)
    assert heartbeats.renew_all([second])
    assert claims.is_running(id, second.claimed_by)
    Heartbeat.objects.update(expires_at="2020-01-01T00:00:00Z")
    assert [rescued.id for rescued in rescue.rescue_expired()[0]] == [id]


def test_a_stopped_transaction_does_not_hold_rows_against_its_successor():
    """The server ends a session that is idle in a transaction. Until then nobody waits for it."""
    id = accept(publish=False)
    claim(id)
    expire(id)
    stopped = connection.copy()
    try:
        with stopped.cursor() as cursor:
            cursor.execute("BEGIN")
            cursor.execute("UPDATE operations_operation SET version = 9 WHERE id = %s", [id])
            assert rescue.rescue_expired() == ([], [])
            cursor.execute("SET idle_in_transaction_session_timeout = 100")
        wait_until(lambda: rescue.rescue_expired()[0])
        assert Operation.objects.get(pk=id).version == 3
    finally:
        stopped.close()
