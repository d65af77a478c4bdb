"""Expired rows are deleted, and a client that repeats its request meanwhile gets one operation."""

import secrets
import threading
import uuid
from datetime import timedelta

import pytest
from django.contrib.admin.models import CHANGE, LogEntry
from django.contrib.sessions.models import Session
from django.db import DatabaseError, connection
from django.db.models.expressions import RawSQL
from django.db.models.functions import Now
from django.utils import timezone

from locks import Lease
from locks.models import LeaseRow
from operations.definitions import registry
from operations.formats.choices import Category, RunAction
from operations.models import (
    ApiToken,
    Attempt,
    AuditEntry,
    DeadLetter,
    IdempotencyRecord,
    LetterGroup,
    Operation,
    ReplayItem,
    ReplayRun,
)
from operations.operators.bulk_actions import runs as bulk_runs
from operations.operators.bulk_actions.letter_filter import LetterFilter
from operations.operators.dead_letters import groups
from operations.running.attempts.claim import Claim
from operations.store.accepting import acceptance
from operations.store.claiming import claims
from operations.store.ended import dead_letters
from operations.store.ending import settlement
from operations.store.ending.ending_types import Dead, Done, Failure
from operations.store.housekeeping import prune
from operations.store.shared_sql import EXTRA_RETENTION
from sekali.conf import conf
from tests.lab.accepting import accept, operator, owner
from tests.lab.waiting import PATIENCE

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]

KIND = "scripted.local"


def end(id: uuid.UUID, ending: Done | Dead) -> None:
    kind = registry.get(KIND)
    row = claims.claim(id, KIND, claimed_by="n/1.1#a", fifo=False)
    assert row is not None
    settlement.settle(Claim(row, kind).row, ending, retention=kind.key_retention)


def age(seconds: float) -> None:
    """Make all stored rows older."""
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE operations_idempotencyrecord SET created_at = created_at - %(age)s::interval,"
            " expires_at = expires_at - %(age)s::interval",
            {"age": f"{seconds} seconds"},
        )
        cursor.execute(
            "UPDATE operations_operation SET created_at = created_at - %(age)s::interval,"
            " finished_at = finished_at - %(age)s::interval",
            {"age": f"{seconds} seconds"},
        )


@pytest.mark.quick
@pytest.mark.req("A5")
def test_a_key_is_kept_for_its_time_counted_from_the_end() -> None:
    """The time counts from the end, since an operation may take long."""
    slow = accept(publish=False)
    age(conf.SEKALI_KEY_RETENTION / 2)
    end(slow, Done(None))
    age(conf.SEKALI_KEY_RETENTION - 60)
    assert prune.prune()["keys"] == 0
    age(120)
    assert prune.prune()["keys"] == 1
    assert Operation.objects.count() == 1  # the operation itself is kept longer


def test_the_end_of_a_quick_operation_does_not_write_the_row_of_its_key() -> None:
    """The key has got some time more than it needs, and is deleted after that."""
    quick = accept(publish=False)
    row = IdempotencyRecord.objects.filter(operation=quick).annotate(place=RawSQL("ctid::text", []))
    before = row.values_list("place", "expires_at").get()
    end(quick, Done(None))
    assert row.values_list("place", "expires_at").get() == before
    age(conf.SEKALI_KEY_RETENTION)
    assert prune.prune()["keys"] == 0
    age(conf.SEKALI_KEY_RETENTION * EXTRA_RETENTION)
    assert prune.prune()["keys"] == 1


@pytest.mark.quick
def test_open_operations_and_unsettled_letters_keep_their_keys() -> None:
    """Whatever their age."""
    accept(publish=False)
    end(
        accept(publish=False),
        Dead(Failure(Category.BUG, "RuntimeError", "boom", signature="0" * 64)),
    )
    age(10 * conf.SEKALI_OPERATION_RETENTION)
    assert set(prune.prune().values()) == {0}


@pytest.mark.quick
def test_an_operation_goes_with_its_children_when_its_time_is_over(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Children first, in batches."""
    monkeypatch.setattr(prune, "BATCH", 3)
    for _ in range(8):
        end(accept(publish=False), Done(None))
    letter = accept(publish=False)
    end(letter, Dead(Failure(Category.BUG, "RuntimeError", "boom", signature="0" * 64)))
    dead_letters.replay(DeadLetter.objects.get().pk, by=owner("operator"))
    end(letter, Done(None))
    kept = accept(publish=False)
    end(kept, Done(None))
    monkeypatch.setattr(prune, "first_id", lambda _: kept)
    age(2 * conf.SEKALI_OPERATION_RETENTION)
    pruned = prune.prune()
    assert (pruned["keys"], pruned["operations"]) == (10, 9)
    assert [operation.id for operation in Operation.objects.all()] == [kept]
    assert Attempt.objects.count() == 1
    assert DeadLetter.objects.count() == 0


def test_rows_of_leases_long_over_go_too(monkeypatch: pytest.MonkeyPatch) -> None:
    """In batches. Held leases and those that ended recently stay."""
    monkeypatch.setattr(prune, "BATCH", 3)
    for number in range(8):
        lease = Lease(f"over-{number}", ttl=30, backend="postgres")
        lease.acquire()
        lease.release()
    LeaseRow.objects.update(expires_at=Now() - timedelta(days=2))
    Lease("held", ttl=30, backend="postgres").acquire()
    lately = Lease("lately", ttl=30, backend="postgres")
    lately.acquire()
    lately.release()
    assert prune.prune()["leases"] == 8
    assert {row.key for row in LeaseRow.objects.all()} == {"held", "lately"}


def test_everything_else_that_grows_is_pruned(monkeypatch: pytest.MonkeyPatch) -> None:
    """Tokens, sessions, audit entries, settled letters without an operation, the admin's notes."""
    monkeypatch.setattr(prune, "BATCH", 2)
    monkeypatch.setattr("config.pruning.BATCH", 2)
    user = owner()
    for old in (True, True, True, False):
        moment = timezone.now() - timedelta(days=11 * 366 if old else 1)
        AuditEntry.objects.create(at=moment, author_name="x", action="x", subject="x", reason="x")
        ApiToken.objects.create(
            user_id=user,
            digest=secrets.token_hex(32),
            created_at=moment,
            expires_at=timezone.now() + timedelta(days=1),
            revoked_at=moment,
        )
        Session.objects.create(
            session_key=secrets.token_hex(16),
            expire_date=moment + timedelta(days=2),
        )
        DeadLetter.objects.create(
            category=Category.UNROUTABLE, state="discarded", decided_at=moment, created_at=moment
        )
        LogEntry.objects.create(action_time=moment, user_id=user, action_flag=CHANGE)
    DeadLetter.objects.create(
        category=Category.UNROUTABLE, state="open", created_at=timezone.now() - timedelta(days=999)
    )
    pruned = prune.prune()
    for name in ("tokens", "audit", "letters"):
        assert pruned[name] == 3, name
    assert DeadLetter.objects.count() == 2
    assert (Session.objects.count(), LogEntry.objects.count()) == (1, 1)  # the shop prunes these


def test_a_young_audit_entry_cannot_be_deleted() -> None:
    AuditEntry.objects.create(author_name="x", action="x", subject="x", reason="x")
    for change in (
        "DELETE FROM operations_auditentry",
        "UPDATE operations_auditentry SET at=at",
    ):
        with connection.cursor() as cursor, pytest.raises(DatabaseError, match="only grows"):
            cursor.execute(change)


@pytest.mark.req("A5")
def test_a_retry_that_races_the_pruning_is_a_replay_or_a_new_operation() -> None:
    """There is always one or the other, and never two operations for one key."""
    user = owner()
    for round in range(10):
        key = f"k{round}"
        end(accept(publish=False, key=key), Done(None))
        age(2 * conf.SEKALI_KEY_RETENTION)
        answers: list[object] = []

        def retry(key: str = key, answers: list[object] = answers) -> None:
            try:
                for _ in range(5):
                    found = acceptance.find_by_key(owner=user, kind=KIND, key=key)
                    if found is not None:
                        answers.append("replayed")
                        continue
                    try:
                        accept(publish=False, key=key)
                        answers.append("accepted")
                    except AssertionError:
                        answers.append("lost the race")
            finally:
                connection.close()

        threads = [threading.Thread(target=retry) for _ in range(3)]
        for thread in threads:
            thread.start()
        prune.prune()
        for thread in threads:
            thread.join(PATIENCE)
        assert len(answers) == 15
        assert answers.count("accepted") <= 1
        assert IdempotencyRecord.objects.filter(key=key).count() <= 1


def test_ended_replay_runs_and_empty_groups_go_with_their_time() -> None:
    """Others stay, whatever their age."""
    end(accept(publish=False), Dead(Failure(Category.BUG, "RuntimeError", "boom", signature="0")))
    groups.count_changes()
    runs = []
    for kind in ("a", "b"):
        letters = LetterFilter(kind=kind)
        run, _ = bulk_runs.start(
            RunAction.REPLAY, letters, operator(), "a test", idempotency_key=kind
        )
        ReplayItem.objects.create(run=run, letter=1, seq=1, state="waiting")
        runs.append(run)
    bulk_runs.cancel(runs[0].pk, operator())
    long_ago = Now() - timedelta(seconds=2 * conf.SEKALI_OPERATION_RETENTION)
    ReplayRun.objects.update(created_at=long_ago)
    ReplayRun.objects.filter(pk=runs[0].pk).update(finished_at=long_ago)
    LetterGroup.objects.update(last_seen=long_ago)
    assert prune.prune()["runs"] == 1
    assert ReplayItem.objects.get().run_id == runs[1].pk
    assert LetterGroup.objects.exists()
    DeadLetter.objects.all().delete()
    groups.count_changes()
    LetterGroup.objects.update(last_seen=long_ago)
    prune.prune()
    assert not LetterGroup.objects.exists()
