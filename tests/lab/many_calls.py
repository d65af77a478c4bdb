"""Turns one stored Celery call into a large backlog, and counts what PostgreSQL reads of it."""

_AGO, _TOMORROW = "now() - interval '1 hour'", "now() + interval '1 day'"
#: By the way in which the calls wait: their ``not_before``, ``sent_at`` and ``asleep``.
WAYS = {
    "published": (_AGO, "not_before", False),
    "delayed": (_TOMORROW, "NULL", True),
    "retrying": (_TOMORROW, "NULL", False),
    "due together": (_AGO, "NULL", True),
}
_COPY = """
WITH original AS (DELETE FROM operations_operation RETURNING payload, deployment)
INSERT INTO operations_operation
    (id, kind, queue, payload, deployment, created_at, not_before, due_at, sent_at, asleep, state,
     payload_revision, resource, claimed_by, effects_began, attempts, losses, bugs, deferrals,
     request_id, traceparent, version)
SELECT lpad(to_hex(n), 32, '0')::uuid, kind, queue,
    replace(payload::text, '"' || %(original_queue)s || '"', '"' || queue || '"')::jsonb,
    deployment, {ago}, not_before, not_before, {sent_at}, {asleep}, 'pending',
    1, '', '', false, 0, 0, 0, 0, '', '', 1
FROM original, generate_series(0, %(count)s - 1) AS n, LATERAL (
    SELECT (%(kinds)s::text[])[1 + n %% cardinality(%(kinds)s::text[])] AS kind,
        (%(queues)s::text[])[1 + n %% cardinality(%(queues)s::text[])] AS queue,
        {not_before} + n * interval '1 microsecond' AS not_before
) AS copy
"""
#: The queue to which the original call must be sent.
ORIGINAL_QUEUE = "the-original-queue"


def multiply_call(cursor, count, way, kinds, queues):
    """Replace the only operation by so many calls, which are spread evenly."""
    not_before, sent_at, asleep = WAYS[way]
    sql = _COPY.format(ago=_AGO, not_before=not_before, sent_at=sent_at, asleep=asleep)
    spread = {"kinds": list(kinds), "queues": list(queues), "original_queue": ORIGINAL_QUEUE}
    cursor.execute(sql, {"count": count, **spread})


_READ = """
SELECT sum(pg_stat_get_blocks_fetched(oid))::bigint, sum(pg_stat_get_tuples_returned(oid))::bigint
FROM pg_class WHERE oid = 'operations_operation'::regclass
    OR oid IN (SELECT indexrelid FROM pg_index WHERE indrelid = 'operations_operation'::regclass)
"""


def read_so_far(cursor):
    """The buffers and the rows of the operation table and its indexes that sessions have read."""
    cursor.execute("SELECT pg_stat_force_next_flush()")
    cursor.execute(_READ)
    return cursor.fetchone()
