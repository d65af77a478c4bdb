"""Running totals of all attempts and dead letters, including pruned ones, for metrics.

Those two tables are called *ledgers* here: rows are only added, until they are pruned. Counting all
rows at each scrape would be too slow, and the count would fall after pruning. So the rows are added
up in ``LedgerTotal``, and ``LedgerPosition.counted`` stores up to which id. Both change in one
transaction, so no crash counts a row twice. Pruning deletes only counted rows. :func:`totals` adds
the rows after that id, so its result is exact at every moment.

No statement reads more than a few batches of rows. On a large existing database, the first scrapes
therefore have no totals, until the counting has caught up.

A transaction may commit a row after another one has committed a higher id. So the highest id is
first stored as ``seen``. Rows up to that id are counted only when every transaction has ended that
could still commit a lower id.
"""

import sys
from collections import defaultdict

from django.db import transaction

from operations.formats.celery_kinds import IS_PLANNED_RETRY
from operations.formats.choices import INTERRUPTED
from operations.store.database import finds
from sekali.database import sql_cursor

#: Upper bounds of the buckets of all histograms, in seconds.
BOUNDS = tuple(
    map(float, (0.01, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 120, 300, 600, 1800, 3600))
)
#: The size of the range of ids that one statement adds to the totals.
BATCH = 50_000
#: The most batches of uncounted rows that :func:`totals` reads. With more, it raises an error.
UNCOUNTED = 4
#: Seconds between two updates by a dispatcher.
INTERVAL = 5.0

Totals = dict[str, dict[tuple[str, ...], float]]

#: For each ledger, the SQL that sums the rows with ids above ``after`` and up to ``up_to``. A
#: histogram's bucket is named by its upper bound. Buckets are not cumulative, so that their bounds
#: may change. The rows are read and grouped once, and all totals are computed from those few
#: groups.
_SUMS = {
    "operations_attempt": f"""
WITH times AS (
    SELECT kind, outcome, CASE WHEN {IS_PLANNED_RETRY} THEN '' ELSE category END AS category,
        dependency, %(bounds)s::float8[] AS bounds,
        greatest(0, date_part('epoch', finished_at - started_at)) AS ran,
        greatest(0, date_part('epoch', started_at - COALESCE(ready_at, queued_at))) AS waited
    FROM operations_attempt WHERE id > %(after)s AND id <= %(up_to)s
), ended AS MATERIALIZED (
    SELECT kind, outcome, category, dependency,
        (bounds || 'Infinity'::float8)[width_bucket(ran, bounds) + 1]::text AS run_bucket,
        (bounds || 'Infinity'::float8)[width_bucket(waited, bounds) + 1]::text AS wait_bucket,
        count(*) AS number, sum(ran) AS ran, sum(waited) AS waited
    FROM times GROUP BY 1, 2, 3, 4, 5, 6
)
SELECT 'attempts' AS name, ARRAY[kind, outcome, category, dependency]::text[] AS labels,
    sum(number)::float8 AS value
FROM ended GROUP BY labels
UNION ALL
SELECT 'run_bucket', ARRAY[kind, run_bucket]::text[] AS l, sum(number) FROM ended GROUP BY l
UNION ALL
SELECT 'run_seconds', ARRAY[kind]::text[] AS l, sum(ran) FROM ended GROUP BY l
UNION ALL
SELECT 'wait_bucket', ARRAY[kind, wait_bucket]::text[] AS l, sum(number) FROM ended GROUP BY l
UNION ALL
SELECT 'wait_seconds', ARRAY[kind]::text[] AS l, sum(waited) FROM ended GROUP BY l
""",
    # An unreadable message without a call gets an empty ``kind`` label, since its sender may have
    # written anything there.
    "operations_deadletter": """
SELECT 'dead_letters' AS name,
    ARRAY[CASE WHEN operation_id IS NULL AND category = 'unroutable' THEN '' ELSE kind END,
        category]::text[] AS labels,
    count(*)::float8 AS value
FROM operations_deadletter WHERE id > %(after)s AND id <= %(up_to)s GROUP BY name, labels
""",
}


class NotCountedYet(Exception):
    """Too many rows are still uncounted.

    Reporting partial totals would make counters jump later.
    """


def add_newest() -> None:
    """Add at most one batch of each ledger, which is quick enough for the dispatcher's loop."""
    for ledger in _SUMS:
        if finds(_IS_BEHIND.format(ledger), {"ledger": ledger}):
            update(batches=1)
            return


def update(batches: int = sys.maxsize) -> None:
    """Add uncounted rows to the totals. Any number of processes may do so at once.

    :param batches: the most batches to add from each ledger
    """
    for ledger in _SUMS:
        left = batches
        while left and _add_next(ledger):
            left -= 1
        _mark_seen(ledger)
        while left and _add_next(ledger):
            left -= 1


_NEXT = """
SELECT counted, seen FROM operations_ledgerposition
WHERE ledger = %(ledger)s AND counted < seen
  AND seen_by < pg_snapshot_xmin(pg_current_snapshot())::text::bigint
FOR UPDATE SKIP LOCKED
"""
_ADD = {
    ledger: f"""
INSERT INTO operations_ledgertotal AS total (name, labels, value) {sums}
ON CONFLICT (name, labels) DO UPDATE SET value = total.value + excluded.value
"""
    for ledger, sums in _SUMS.items()
}
#: Bucket ``n`` of ``AttemptTotal.run_times`` has the attempts that ran for about ``GROWTH ** n``
#: milliseconds. Percentiles of two periods cannot be added up, but their buckets can.
GROWTH = 1.1
#: SQL for whether an attempt has a meaningful run time. Nobody knows when a lost attempt stopped,
#: or how long an interrupted one would have taken.
_HAS_RUN_TIME = f"outcome <> 'lost' AND (outcome, error_type) <> ('revoked', '{INTERRUPTED}')"
#: Computes the rows of ``AttemptTotal``, by minute and by hour, for the attempts with ids above
#: ``after`` and up to ``up_to``. ``waited`` counts from ``queued_at``, since when the attempt
#: lacked only a worker. ``ran`` includes attempts that were killed at their time limit, and divides
#: the time of a batch equally among its items.
ACTIVITY = f"""
SELECT span, at, kind, sum(attempts) AS attempts, sum(done) AS done, sum(errors) AS errors,
    sum(waited) AS waited, sum(ran) AS ran,
    jsonb_object_agg(bucket, attempts) FILTER (WHERE bucket IS NOT NULL) AS run_times
FROM (
    SELECT span, date_bin(span * interval '1 second', minute, 'epoch') AS at, kind, bucket,
        sum(attempts) AS attempts, sum(done) AS done, sum(errors) AS errors, sum(waited) AS waited,
        sum(ran) AS ran
    FROM (
        SELECT date_bin('1 minute', finished_at, 'epoch') AS minute, kind,
            CASE WHEN {_HAS_RUN_TIME} THEN round(
                ln(greatest(1, 1000 * date_part('epoch', finished_at - started_at)))
                / ln({GROWTH}::float8))::int END AS bucket,
            count(*) AS attempts, count(*) FILTER (WHERE outcome IN ('done', 'refused')) AS done,
            count(*) FILTER (WHERE outcome IN ('retry', 'dead', 'lost') AND NOT {IS_PLANNED_RETRY})
                AS errors,
            sum(greatest(0, date_part('epoch', started_at - queued_at))) AS waited,
            sum(CASE WHEN {_HAS_RUN_TIME} OR category = 'timeout'
                THEN greatest(0, date_part('epoch', finished_at - started_at))
                    / COALESCE((details -> 'batch' ->> 'size')::int, 1) ELSE 0 END) AS ran
        FROM operations_attempt WHERE id > %(after)s AND id <= %(up_to)s GROUP BY 1, 2, 3
    ) AS minutes CROSS JOIN (VALUES (60), (3600)) AS spans(span) GROUP BY 1, 2, 3, 4
) AS buckets GROUP BY 1, 2, 3
"""
_ADD_ACTIVITY = f"""
INSERT INTO operations_attempttotal AS total
    (span, at, kind, attempts, done, errors, waited, ran, run_times)
{ACTIVITY}
ON CONFLICT (span, at, kind) DO UPDATE SET attempts = total.attempts + excluded.attempts,
    done = total.done + excluded.done, errors = total.errors + excluded.errors,
    waited = total.waited + excluded.waited, ran = total.ran + excluded.ran,
    run_times = COALESCE(total.run_times, jsonb_build_object()) || COALESCE((
        SELECT jsonb_object_agg(key, value::bigint + COALESCE((total.run_times ->> key)::bigint, 0))
        FROM jsonb_each_text(excluded.run_times)
    ), jsonb_build_object())
"""
_PRUNE_ACTIVITY = """
DELETE FROM operations_attempttotal
WHERE span = 60 AND at < now() - interval '2 hours'
   OR span = 3600 AND at < now() - interval '15 days'
"""
_MOVE = "UPDATE operations_ledgerposition SET counted = %(up_to)s WHERE ledger = %(ledger)s"


def _add_next(ledger: str) -> bool:
    """Add the next batch of rows up to ``seen``, and return whether there was one to add."""
    with transaction.atomic(), sql_cursor() as cursor:
        cursor.execute(_NEXT, {"ledger": ledger})
        row = cursor.fetchone()
        if row is None:
            return False
        counted, seen = row
        span = {"after": counted, "up_to": min(seen, counted + BATCH), "bounds": list(BOUNDS)}
        cursor.execute(_ADD[ledger], span)
        if ledger == "operations_attempt":
            cursor.execute(_ADD_ACTIVITY, span)
            cursor.execute(_PRUNE_ACTIVITY)
        cursor.execute(_MOVE, {"up_to": span["up_to"], "ledger": ledger})
    return True


# ``position.seen_by > excluded.seen_by`` repairs a database that was restored from a dump on
# another server, where the stored transaction id may lie in the future.
_MARK_SEEN = """
INSERT INTO operations_ledgerposition AS position (ledger, counted, seen, seen_by)
SELECT %(ledger)s, 0, COALESCE(CASE %(ledger)s
        WHEN 'operations_attempt' THEN (SELECT max(id) FROM operations_attempt)
        WHEN 'operations_deadletter' THEN (SELECT max(id) FROM operations_deadletter)
    END, 0), pg_current_xact_id()::text::bigint
ON CONFLICT (ledger) DO UPDATE SET seen = excluded.seen, seen_by = excluded.seen_by
WHERE position.counted >= position.seen OR position.seen_by > excluded.seen_by
"""


def _mark_seen(ledger: str) -> None:
    """Store the highest id as ``seen``, once all rows up to the old ``seen`` are counted."""
    with sql_cursor() as cursor:
        cursor.execute(_MARK_SEEN, {"ledger": ledger})


_COUNTED = """
SELECT COALESCE((SELECT counted FROM operations_ledgerposition WHERE ledger = %(ledger)s), 0)
    AS counted, COALESCE((SELECT max(id) FROM {}), 0) AS last
"""
_IS_BEHIND = f"SELECT FROM ({_COUNTED}) AS position WHERE counted < last"


def totals() -> Totals:
    """Return all totals by name and labels, including rows that :func:`update` hasn't added.

    :raises NotCountedYet: there are too many such rows to read now
    """
    found: Totals = defaultdict(lambda: defaultdict(float))
    with transaction.atomic(), sql_cursor() as cursor:
        # Read from one snapshot. Otherwise rows could move into the totals between two statements,
        # and be counted wrongly.
        cursor.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
        cursor.execute("SELECT name, labels, value FROM operations_ledgertotal")
        rows = cursor.fetchall()
        for ledger, sums in _SUMS.items():
            cursor.execute(_COUNTED.format(ledger), {"ledger": ledger})
            after, last = cursor.fetchone() or (0, 0)
            if last - after > UNCOUNTED * BATCH:
                raise NotCountedYet(f"{last - after} rows of {ledger} are not in the totals yet.")
            cursor.execute(sums, {"after": after, "up_to": last, "bounds": list(BOUNDS)})
            rows += cursor.fetchall()
    for name, labels, value in rows:
        found[name][tuple(labels)] += value
    return found
