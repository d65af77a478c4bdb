"""The last statement, the COMMIT and the next claim are sent together."""

import math
import time
import uuid
from contextlib import nullcontext
from unittest.mock import Mock

import psycopg
import pytest
from django.db import connection, connections, transaction
from django.utils import timezone

from operations import operation
from operations.celery.caller import hooks
from operations.definitions import registry
from operations.engine.attempts.executor import Executor
from operations.engine.attempts.session import Session
from operations.engine.pulling import turn as pulling
from operations.engine.store import candidates
from operations.models import Attempt, Heartbeat, KindControl, Operation
from operations.store.claiming import next_up
from operations.store.database.prepared import Plans
from operations.store.ended import reading
from tests.lab.waiting import wait_until
from tests.operations.running.attempts.running import elsewhere, failures, row, sql, write, written

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "locks")]


@pytest.fixture(autouse=True)
def worker(as_worker, monkeypatch):
    monkeypatch.setattr(candidates, "FRESH", math.inf)
    monkeypatch.setattr(candidates, "LONGEST", math.inf)
    monkeypatch.setattr(pulling, "_known", {})
    as_worker()


def pull(first, after_each=lambda: None):
    """Take a turn as a worker does. Return the states of all operations after each attempt."""
    seen = []

    def attempt(executor, claim):
        outcome = executor.attempt(claim)
        states = Operation.objects.order_by("seq").values_list("state", flat=True)
        seen.append(elsewhere(lambda: list(states)))
        after_each()
        return outcome

    turn = pulling.Turn(registry.get(first.kind), lambda: Executor("test:1", Session()), attempt)
    turn.pull(first.id, None, math.inf)
    return seen


def effect(claim):
    write(claim)


def two_of(handler, **options):
    return operation("trip.job", **options)(handler).enqueue_many([{}, {}])


def steal(claim):
    elsewhere(lambda: Operation.objects.filter(pk=claim.id).update(claimed_by="another"))


@pytest.mark.parametrize("atomic", [True, False])
def test_the_next_operation_is_claimed_with_the_commit(atomic):
    hooks.install()  # as make_durable() does, which wraps Django's commit
    first, second = two_of(effect, atomic=atomic)
    assert pull(first) == [["done", "running"], ["done", "done"]]
    assert (written(), row(second).attempts) == (["x", "x"], 1)


@pytest.mark.parametrize("atomic", [True, False])
@pytest.mark.parametrize("fails", [True, False])
def test_state_that_nobody_saw_being_made_does_not_reach_the_next_attempt(atomic, fails):
    seen = []

    def work():
        raw = psycopg.ClientCursor(connection.connection)
        seen.extend(
            raw.execute(
                "SELECT current_setting('app.tenant', true) = 'a' IS TRUE, to_regclass('scratch'), "
                "count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()"
            )
        )
        raw.execute(
            "SET app.tenant = 'a'; CREATE TEMP TABLE scratch (); SELECT pg_advisory_lock(7)"
        )
        if fails:
            raise ValueError

    pull(two_of(work, atomic=atomic, max_retries=0)[0])
    assert seen == [(False, None, 0)] * 2


@pytest.mark.parametrize("is_due", [True, False])
def test_the_call_of_a_message_is_read_only_if_the_search_misses_it(is_due, monkeypatch):
    first, _ = two_of(effect)
    if not is_due:
        first.cancel()
    read = Mock(wraps=reading.named)
    monkeypatch.setattr(reading, "named", read)
    assert pull(first)[-1] == ["done" if is_due else "cancelled", "done"]
    assert read.called is not is_due


def with_hook(claim):
    transaction.on_commit(lambda: None)


def with_setting(claim):
    sql("SET application_name = 'changed'")


class Middleware:
    def around(self, *_):
        return nullcontext()


@pytest.mark.parametrize(
    ("handler", "options", "middleware"),
    [
        (with_hook, {}, []),
        (with_setting, {}, []),
        (effect, {"resource": "r:{id}"}, []),
        (effect, {}, [f"{__name__}.Middleware"]),
    ],
    ids=["hook", "setting", "resource", "middleware"],
)
def test_no_operation_is_claimed_while_more_follows_the_commit(
    handler, options, middleware, settings
):
    settings.SEKALI_MIDDLEWARE = middleware
    first, _ = two_of(handler, **options)
    assert pull(first) == [["done", "pending"], ["done", "done"]]


def test_what_was_claimed_runs_although_the_worker_has_begun_to_stop(monkeypatch):
    first, *_ = operation("trip.job")(lambda: None).enqueue_many([{}] * 3)
    seen = pull(first, lambda: monkeypatch.setattr(pulling.state, "should_stop", 0))
    assert seen[-1] == ["done", "done", "pending"]


@pytest.mark.parametrize("in_step", [False, True])
@pytest.mark.parametrize("is_guarded", [True, False])
def test_a_lost_claim_stops_the_commit_behind_it(in_step, is_guarded):
    def work(claim):
        steal(claim)
        write(claim)

    job = operation("trip.job", atomic=not in_step)(
        (lambda claim: claim.step("work", work, claim)) if in_step else work
    )
    if not is_guarded:
        original = sql("SELECT pg_get_functiondef('operations_abort'::regproc)")
        sql(original.replace("RAISE SQLSTATE", "RETURN false; RAISE SQLSTATE"))
    try:
        pull(job.enqueue())
    finally:
        if not is_guarded:
            sql(original)
    assert written() == ([] if is_guarded else ["x"])


def test_a_commit_that_fails_claims_nothing():
    def work(claim):
        if not written():  # a deferred foreign key
            now = timezone.now()
            Attempt.objects.create(
                operation_id=uuid.uuid4(), epoch=0, started_at=now, finished_at=now
            )

    first, second = two_of(work)
    assert pull(first, lambda: write(row(first)))[0] == ["pending", "pending"]
    assert [name for name, _ in failures()] == ["IntegrityError"]
    assert (row(second).state, row(second).attempts) == ("done", 1)


def test_an_error_of_the_next_claim_does_not_touch_the_attempt_before(monkeypatch):
    claim_statement = next_up.CLAIM

    def work(claim):
        write(claim)
        monkeypatch.setattr(next_up, "CLAIM", "SELECT 1 / (random() * 0)::int")

    first, second = two_of(work)
    seen = pull(first, lambda: monkeypatch.setattr(next_up, "CLAIM", claim_statement))
    assert seen == [["done", "pending"], ["done", "done"]]
    assert (failures(), row(second).attempts) == ([], 1)


@pytest.mark.parametrize("atomic", [True, False])
def test_a_lost_response_costs_the_next_operation_no_attempt(atomic, monkeypatch):
    run = Plans.run

    def lose_the_response(plans, statements):
        results = run(plans, statements)
        if len(statements) < 3:
            return results
        monkeypatch.setattr(Plans, "run", run)
        connection.connection.close()
        raise psycopg.OperationalError("the connection is lost")

    monkeypatch.setattr(Plans, "run", lose_the_response)
    first, second = two_of(effect, atomic=atomic)
    assert pull(first) == [["done", "running"], ["done", "done"]]
    assert (written(), row(first).attempts, row(second).attempts) == (["x", "x"], 1, 1)


def test_a_backend_with_its_own_commit_is_not_bypassed(monkeypatch):
    commit, open_at_commit = connection.commit, []

    def own_commit():
        open_at_commit.append(connection.connection.info.transaction_status.name)
        commit()

    job = operation("trip.job")(effect).enqueue()
    monkeypatch.setattr(connections["default"], "commit", own_commit)
    pull(job)
    assert open_at_commit == ["INTRANS"]


@pytest.mark.parametrize("max_running", [1, None])
def test_a_wait_for_max_running_is_no_wait_for_a_worker(max_running):
    first, second = two_of(effect)
    KindControl.objects.update_or_create(kind=first.kind, defaults={"max_running": max_running})
    pull(first)
    before, after = (row(each).history.get() for each in (first, second))
    assert (after.queued_at > before.started_at) == bool(max_running)


def test_a_claim_behind_a_commit_counts_from_that_commit():
    claimed_at, ended_at = [], []
    first, _ = two_of(lambda claim: claimed_at.append(claim.row.received_at))
    pull(first, after_each=lambda: ended_at.append(time.monotonic()))
    assert claimed_at[0] < claimed_at[1] < ended_at[0]


def test_the_heartbeat_counts_from_the_claim_and_not_from_the_handlers_start(settings):
    settings.SEKALI_CLAIM_TTL = 3000

    @operation("trip.late", atomic=False)
    def late():
        wait_until(Heartbeat.objects.exists)

    handle, executor = late.enqueue(), Executor("test:1", Session())
    claim = executor.claim(handle.id, registry.get(handle.kind), None)
    claim.row.received_at -= 2000
    executor.attempt(claim)
    assert row(handle).state == "done"
