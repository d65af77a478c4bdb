"""A scrape reads few rows, however many there are."""

import time

import pytest
from django.db import connection
from django.db.models.functions import Now

from operations.models import Operation
from operations.observability import metrics
from operations.operators.diagnostics.exporter import cache_metrics, operation_metrics
from operations.operators.diagnostics.exporter.sample import Samples
from operations.store.housekeeping import ledger_totals
from operations.store.housekeeping.ledger_totals import NotCountedYet
from tests.lab.accepting import accept, backlog

pytestmark = pytest.mark.usefixtures("database")

_ATTEMPTS = """
INSERT INTO operations_attempt (operation_id, epoch, kind, worker, started_at, finished_at, outcome,
    category, dependency, error_type, message)
SELECT %s, n, 'scripted.local', '', now(), now(), 'done', '', '', '', ''
FROM generate_series(1, %s) AS n
"""
_READ = """
SELECT coalesce(sum(seq_tup_read + idx_tup_fetch), 0)::bigint FROM pg_stat_user_tables
WHERE relname IN ('operations_attempt', 'operations_operation', 'operations_deadletter')
"""


def rows_read() -> int:
    """How many rows of the large tables all statements have read until now."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_stat_force_next_flush()")
        cursor.execute(_READ)
        (count,) = cursor.fetchone() or (0,)
    return int(count)


def done(samples: Samples) -> float:
    """The number of attempts that ended ``done``."""
    return sum(
        float(sample.value)
        for sample in samples
        if sample.metric is metrics.ATTEMPTS and isinstance(sample.value, int | float)
    )


def test_a_new_exporter_adds_old_attempts_up_in_small_parts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Meanwhile it has no totals, since counters that jump would cause alerts."""
    monkeypatch.setattr(ledger_totals, "BATCH", 10)
    with connection.cursor() as cursor:
        cursor.execute(_ATTEMPTS, [accept(publish=False), 500])
    # A batch is read once for the metrics, and once for the admin's charts.
    most = 10 * (2 * operation_metrics.BATCHES + ledger_totals.UNCOUNTED)
    scrapes, start = 0, rows_read()
    deadline = time.monotonic() + 60
    while True:
        before, scrapes = rows_read(), scrapes + 1
        try:
            counted = done(operation_metrics.attempts())
            break
        except NotCountedYet:
            assert time.monotonic() < deadline
        finally:
            assert rows_read() - before <= most + 10  # some for the highest ids
    assert counted == 500
    assert rows_read() - start >= 500
    assert scrapes >= 5  # more if they had to wait, for example for the end of a vacuum


def test_other_metrics_do_not_read_what_has_ended() -> None:
    """Only what waits, runs or needs a decision."""
    backlog(500)
    Operation.objects.update(state="done", due_at=None, finished_at=Now())
    before = rows_read()
    for read in (
        operation_metrics.backlog,
        operation_metrics.dead_letters,
        cache_metrics.invalidations,
    ):
        assert list(read())
    assert rows_read() - before < 20
