"""A long transaction holds back vacuum, while many operations run on one resource."""

from datetime import timedelta

import psycopg
import pytest
from django.db import IntegrityError, OperationalError, transaction

from operations import operation
from operations.models import KindBookmark, Operation, ResourceBookmark
from operations.store import bookmarks
from operations.store.claiming import next_up
from operations.store.ending import cancellation, settlement
from operations.store.ending.ending_types import Done, Retry
from tests.lab.accepting import _MANY, accept, backlog
from tests.lab.scripted.operations import local
from tests.operations.running.attempts.running import elsewhere, sql
from tests.operations.store.steps import FAILURE, RETENTION
from tests.operations.store.strict_kind import accept_one, claim, due, kill

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database", "broker")]

LOCAL, FIFO = "scripted.local", "scripted.fifo"
#: A claim as the first releases make it, without a slot and without a look at bookmarks.
OLD_CLAIM = """
UPDATE operations_operation
SET state = 'running', epoch = nextval('operations_epoch'), claimed_by = 'old' WHERE id = '{}'
"""


@pytest.fixture
def held(database):
    with psycopg.connect(database) as long:
        long.execute("SELECT pg_current_xact_id()")
        yield long


def finish(id, kind):
    return settlement.settle(claim(id, kind), Done(None), retention=RETENTION)


def wear():
    """Run operations on the resource until its bookmark moves."""
    before = list(ResourceBookmark.objects.values())
    for _ in range(300):
        finish(accept_one(LOCAL), LOCAL)
        if list(ResourceBookmark.objects.values()) != before:
            return ResourceBookmark.objects.get()
    raise AssertionError("The bookmark has not moved.")


def pages_of(work):
    def so_far():
        return sql(
            "SELECT sum(shared_blks_hit + shared_blks_read) FROM pg_stat_statements AS s "
            "JOIN pg_database AS d ON d.oid = s.dbid AND d.datname = current_database() "
            "WHERE toplevel AND query ~ 'operations_operation'"
        )

    before = so_far() or 0
    work()
    return int(so_far() - before)


@pytest.mark.release
@pytest.mark.new_database
@pytest.mark.usefixtures("statement_counts")
def test_an_operation_costs_at_most_five_times_as_much_and_does_not_grow(database):
    backlog(3_100, FIFO, resource="r")
    waiting = due() + due()

    def run(count=100):
        for _ in range(count):
            waiting[:] = [message.id for message in finish(*waiting, FIFO)]

    def enqueue():
        cancellation.cancel_for_operator([accept(FIFO, on="r")])

    def costs():
        return pages_of(run) / 100, pages_of(enqueue)

    normal = costs()
    with psycopg.connect(database) as long:
        long.execute("SELECT pg_current_xact_id()")
        run(200)
        early = costs()
        run(2_600)
        late = costs()
    for usual, after_300, after_3_000 in zip(normal, early, late, strict=True):
        assert after_3_000 < min(5 * usual, 2 * after_300), (normal, early, late)


def test_without_a_long_transaction_there_is_no_bookmark():
    for _ in range(100):
        finish(local.enqueue(on="r").id, LOCAL)
    assert not ResourceBookmark.objects.exists()
    assert not KindBookmark.objects.exists()


def test_workers_of_any_release_are_kept_apart_until_the_bookmark_is_dropped(held):
    assert wear().first_slot > 0
    running, other = claim(accept_one(LOCAL), LOCAL), accept_one(LOCAL)
    ResourceBookmark.objects.update(moved_at="2020-01-01T00:00:00Z")
    bookmarks.tidy()
    assert claim(other, LOCAL) is None
    with pytest.raises(IntegrityError):
        sql(OLD_CLAIM.format(other))
    settlement.settle(running, Done(None), retention=RETENTION)
    bookmarks.tidy()
    assert not ResourceBookmark.objects.exists()
    assert claim(other, LOCAL)


def test_the_slots_do_not_move_while_one_is_taken(held):
    """Neither before nor after that claim has committed. Every eighth claim tries to move them."""
    wear()
    ResourceBookmark.objects.all().delete()
    first, second = accept_one(LOCAL), accept_one(LOCAL)

    def claim_the_other(error):
        sql("SET lock_timeout = '5ms'")
        for _ in range(40):
            with pytest.raises(error):
                sql(OLD_CLAIM.format(second))

    with transaction.atomic():
        sql(OLD_CLAIM.format(first))
        elsewhere(lambda: claim_the_other(OperationalError))
    elsewhere(lambda: claim_the_other(IntegrityError))


@pytest.mark.parametrize("is_first", [True, False])
def test_a_claim_with_an_old_snapshot_fails_if_the_bookmark_has_moved(database, held, is_first):
    if not is_first:
        wear()
    id = accept_one(LOCAL, on="r")
    Operation.objects.filter(pk=id).update(not_before="2100-01-01T00:00:00Z")
    with psycopg.connect(database) as stale:
        stale.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        stale.execute("SELECT 1")
        wear()
        assert claim(accept_one(LOCAL), LOCAL)
        with pytest.raises((psycopg.errors.UniqueViolation, psycopg.errors.SerializationFailure)):
            stale.execute(OLD_CLAIM.format(id))


def test_a_shared_resource_has_all_its_slots_behind_a_bookmark(held):
    @operation("t.shared", resource="r", concurrency=3)
    def shared() -> None: ...

    wear()
    claims = [claim(shared.enqueue().id, "t.shared") for _ in range(4)]
    assert [row is not None for row in claims] == [True, True, True, False]


def test_a_late_commit_is_not_passed(held):
    row = {"count": 1, "kind": FIFO, "owner": None, "resource": "r", "state": "pending"}
    psycopg.ClientCursor(held).execute(_MANY, {**row, "sent": False})
    for _ in range(3):
        wear()
    held.commit()
    late = Operation.objects.get(kind=FIFO).id
    assert claim(accept_one(FIFO), FIFO) is None
    assert claim(late, FIFO)


@pytest.mark.parametrize("away", ["asleep", "retry", "dead"])
def test_what_comes_back_is_not_passed(held, away):
    id = local.using(run_after=timedelta(days=away == "asleep")).enqueue(on="r").id
    if away == "retry":
        settlement.settle(claim(id, LOCAL), Retry(FAILURE, 3600), retention=RETENTION)
    elif away == "dead":
        kill(id, LOCAL)
    assert wear().first_seq == Operation.objects.get(pk=id).seq


def test_the_sweep_finds_an_older_operation_that_moves_in(held):
    id = accept_one(LOCAL, on="other")
    wear()
    Operation.objects.filter(pk=id).update(resource="r")
    assert due() == []
    next_up.sweep()
    assert due() == [id]
