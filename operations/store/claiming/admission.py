"""SQL that decides which calls may start now on the resource of the row ``o``.

This is the part of the rule in ``next_up`` that concerns resources. Calls wait for their resource
in order. Those that could start now are its *contenders*. The first contenders are *admitted*, as
many as fit beside the running calls. Calls with ``concurrency`` share the resource, and any other
call runs alone.

``next_up.rule_parameters`` returns the parameters, which list the tasks and operations that have
each option.

Two things here serve only the planner. Each ``ORDER BY`` keeps the planner on an index, even in a
plan made while the table is empty. ``COALESCE`` hides conditions, because a planner that expected
no row to pass would sort all waiting calls.
"""

from operations.store.bookmarks import FIRST_SEQ, FIRST_SLOT
from operations.store.claiming.rates import HELD
from operations.store.shared_sql import BLOCKER_SEQ, IS_READY, START_ORDER

#: Selects the calls that wait for the resource, except those that an earlier dead call blocks. A
#: call that was asked to cancel does no more work, so neither a dead call nor ``fifo`` holds it.
_WAITING = f"""
SELECT * FROM operations_operation
WHERE resource = o.resource AND resource <> '' AND {IS_READY} AND seq >= {FIRST_SEQ}
  AND COALESCE(kind <> ALL(%(blockable_kinds)s::text[]) OR cancel_requested
      OR {BLOCKER_SEQ} >= seq, true)
"""

#: An SQL condition: later calls on the resource must let this call go first. That holds if a worker
#: wants to start the call now (``asking``), if the call is marked as waiting for the resource
#: (``parked``), or if it became due in the last ``kept`` seconds. The last two don't apply while a
#: pause or limit holds the call back, which may last long.
_IS_PRESENT = """(id = ANY(%(asking)s::uuid[]) OR (
    (parked OR COALESCE(sent_at, due_at) > statement_timestamp() - %(kept)s * interval '1 s')
    AND throttled IS NULL AND kind <> ALL(ARRAY(SELECT kind FROM held_kinds))
))"""

#: A call with ``fifo`` may start only if it is the first of all that wait for the resource.
_KEEPS_ORDER = f"""(kind <> ALL(%(fifo_kinds)s::text[]) OR cancel_requested
    OR id = (SELECT id FROM waiting ORDER BY {START_ORDER} LIMIT 1))"""

_CONTENDERS = f"""
SELECT id, priority, seq, COALESCE(
    (%(concurrencies)s::int[])[array_position(%(sharing_kinds)s::text[], kind::text)], 1
) AS concurrency
FROM waiting
WHERE COALESCE(not_before <= statement_timestamp() AND {_IS_PRESENT} AND {_KEEPS_ORDER}, false)
"""

#: Selects the first calls that could start on the resource, as many as the first call's
#: ``concurrency``. If no task or operation has that option, ``can_share`` is false and the limit is
#: one.
_HEAD = f"""
SELECT * FROM contender ORDER BY {START_ORDER} LIMIT CASE WHEN %(can_share)s
    THEN (SELECT concurrency FROM contender ORDER BY {START_ORDER} LIMIT 1) ELSE 1 END
"""

#: Counts the calls that run on the resource as ``taken``. ``shares`` says whether all can share it.
_RUNNING = f"""
SELECT count(*) AS taken, bool_and(kind = ANY(%(sharing_kinds)s::text[])) AS shares FROM (
    SELECT kind FROM operations_operation AS other
    WHERE other.resource = o.resource AND other.resource <> '' AND other.state = 'running'
      AND other.slot >= {FIRST_SLOT}
    ORDER BY other.slot
) AS holder
"""

#: Selects the ids of the calls that may start. A contender is admitted if it would run alone, or if
#: it fits within its ``concurrency`` and all calls before it share the resource. ``held_kinds`` is
#: materialized, or its volatile function would make PostgreSQL read all contenders.
ADMITTED = f"""
WITH held_kinds AS MATERIALIZED (SELECT kind FROM {HELD}),
    waiting AS NOT MATERIALIZED ({_WAITING}),
    contender AS NOT MATERIALIZED ({_CONTENDERS}),
    head AS ({_HEAD}),
    running AS ({_RUNNING})
SELECT id FROM running, (
    SELECT *, row_number() OVER ahead AS place, min(concurrency) OVER ahead > 1 AS all_share
    FROM head WINDOW ahead AS (ORDER BY {START_ORDER})
) AS placed
WHERE taken + place = 1 OR (taken + place <= concurrency AND all_share AND shares IS NOT FALSE)
"""
