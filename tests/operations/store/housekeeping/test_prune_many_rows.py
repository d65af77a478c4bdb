"""Pruning with much to delete."""

import secrets
import uuid
from collections import Counter
from datetime import timedelta

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.db import connection
from django.utils import timezone

from operations import operation
from operations.definitions import registry
from operations.models import IdempotencyRecord, Operation
from operations.operators.diagnostics.doctor.work import check_pruning
from operations.store.housekeeping import prune
from tests.lab.accepting import owner
from tests.lab.services import DATABASE, Lab

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database")]

_OLD = """
WITH old AS (
    INSERT INTO operations_operation
        (id, owner_id, kind, payload, resource, payload_revision, state, claimed_by, not_before,
         finished_at, effects_began, attempts, losses, bugs, deferrals, request_id, traceparent,
         created_at, version)
    SELECT lpad(to_hex(n), 32, '0')::uuid, %(owner)s, 'scripted.local', '{}', '', 1, 'done', '',
        now(), now() - interval '1 year', true, 1, 0, 0, 0, '', '', now(), 1
    FROM generate_series(1, %(count)s) AS n
    RETURNING id, owner_id, kind
), key AS (
    INSERT INTO operations_idempotencyrecord
        (owner_id, kind, key, fingerprint, fingerprint_version, operation_id, replays, created_at,
         expires_at)
    SELECT owner_id, kind, id, '', 1, id, 0, now(), clock_timestamp() - interval '1 month' FROM old
)
INSERT INTO operations_attempt
    (operation_id, epoch, kind, worker, started_at, finished_at, outcome, category, dependency,
     error_type, message)
SELECT id, 1, kind, '', now(), now(), 'done', '', '', '', '' FROM old
"""
_ENDED = """
INSERT INTO operations_operation
    (id, kind, payload, resource, payload_revision, state, error, claimed_by, not_before,
     finished_at, effects_began, attempts, losses, bugs, deferrals, request_id, traceparent,
     created_at, version)
SELECT id, %(kind)s, '{}', '', 1, %(state)s, CASE WHEN %(state)s = 'failed' THEN '{}'::jsonb END,
    '', %(ended)s, %(ended)s, true, 1, 0, 0, 0, '', '', %(ended)s, 1
FROM unnest(%(ids)s) AS id
"""
_ENTRIES_READ = """
SELECT sum(idx_tup_read)::bigint FROM pg_stat_user_indexes WHERE relname LIKE 'operations_%%'
"""
_ROWS_READ = """
SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relname = 'operations_operation'
"""


def store_old(count: int) -> None:
    """Store operations that ended a year ago, with their keys and attempts."""
    with connection.cursor() as cursor:
        cursor.execute(_OLD, {"owner": owner(), "count": count})
        cursor.execute("ANALYZE operations_operation, operations_idempotencyrecord")


def entries_read(sql: str = _ENTRIES_READ) -> int:
    """How many entries of indexes all statements have read until now."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_stat_force_next_flush()")
        cursor.execute(sql)
        (count,) = cursor.fetchone() or (0,)
    return int(count)


@pytest.mark.new_database
def test_pruning_during_a_backup_reads_each_row_a_few_times(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Although PostgreSQL must keep the deleted rows for the backup."""
    monkeypatch.setattr(prune, "BATCH", 20)
    rows = 2_000
    store_old(rows)
    with lab.postgres.connect(f"{DATABASE}_one") as backup:
        backup.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        backup.execute("SELECT count(*) FROM operations_operation")
        before = entries_read()
        pruned = prune.prune()
        read = entries_read() - before
    assert (pruned["keys"], pruned["operations"]) == (rows, rows)
    assert read < 25 * rows


def test_one_run_deletes_all_that_has_expired(monkeypatch: pytest.MonkeyPatch, settings) -> None:
    """However long that takes. With a limit, work at a higher rate would pile up for ever."""
    settings.SEKALI_SOFT_TIME_LIMIT = 1e-9
    monkeypatch.setattr(prune, "BATCH", 1)
    store_old(150)
    pruned = prune.prune()
    assert (pruned["keys"], pruned["operations"]) == (150, 150)


def declare(name: str, retention: timedelta | None) -> None:
    registry._kinds.pop(name, None)
    operation(name, retention=retention, key_retention=timedelta(minutes=1))(lambda: None)


def store_ended(kind: str, days: int, count: int = 1, state: str = "done") -> None:
    ended = timezone.now() - timedelta(days=days)
    first = prune.first_id(ended.timestamp()).int
    ids = [uuid.UUID(int=first + secrets.randbits(64)) for _ in range(count)]
    with connection.cursor() as cursor:
        cursor.execute(_ENDED, {"ids": ids, "kind": kind, "state": state, "ended": ended})


@pytest.mark.parametrize("state", ["done", "failed", "cancelled"])
def test_each_kind_has_its_own_retention(state: str) -> None:
    declare("t.brief", timedelta(hours=1))
    declare("t.long", timedelta(days=365))
    declare("t.for_ever", timedelta(days=365_000))
    for kind in ("t.brief", "t.long", "t.for_ever", "t.other"):
        for days in (0, 2, 100, 400):
            store_ended(kind, days, state=state)
    prune.prune()
    left = Counter(Operation.objects.values_list("kind", flat=True))
    assert left == {"t.brief": 1, "t.other": 2, "t.long": 3, "t.for_ever": 4}
    assert not list(check_pruning())
    store_ended("t.brief", 2, state=state)
    assert list(check_pruning())


def test_a_dispatcher_that_does_not_know_a_kind_keeps_to_its_retention() -> None:
    declare("t.long", timedelta(days=365))
    prune.prune()
    store_ended("t.long", 100)
    del registry._kinds["t.long"]
    assert prune.prune()["operations"] == 0
    declare("t.long", None)
    assert prune.prune()["operations"] == 1


def test_operations_that_are_kept_are_not_read() -> None:
    declare("t.brief", timedelta(hours=1))
    declare("t.long", timedelta(days=365))
    store_ended("t.long", 100, 2_000)
    store_ended("t.other", 50, 2_000)
    store_ended("t.brief", 0, 2_000)
    store_ended("t.brief", 2)
    with connection.cursor() as cursor:
        cursor.execute("ANALYZE operations_operation")
    before = entries_read(_ROWS_READ)
    assert prune.prune()["operations"] == 1
    assert entries_read(_ROWS_READ) - before < 100


def test_the_operation_of_on_failure_is_kept_as_long_as_its_cause() -> None:
    """It has the same arguments."""
    minute = timedelta(minutes=1)
    options = {"retention": minute, "key_retention": minute, "on_failure": lambda **_: None}
    operation("t.brief", **options)(lambda: None)
    assert registry.get("t.brief.on_failure").retention == minute


def test_a_retention_below_that_of_the_keys_is_refused() -> None:
    with pytest.raises(ImproperlyConfigured, match="shorter than key_retention"):
        operation("t.wrong", retention=timedelta(minutes=1))(lambda: None)
    with pytest.raises(ImproperlyConfigured, match="retention"):
        operation("t.wrong", retention=60)(lambda: None)


def test_the_doctor_tells_when_nothing_is_pruned() -> None:
    """Operations whose keys are still kept are not late."""
    store_old(3)
    assert list(check_pruning())
    IdempotencyRecord.objects.update(expires_at=timezone.now())
    assert not list(check_pruning())
    IdempotencyRecord.objects.all().delete()
    assert list(check_pruning())
    prune.prune()
    assert not list(check_pruning())
