"""The part of ``next_up`` for resources: which operations may start now on the resource of ``o``.

Operations wait for their resource in order. Those that want to start now are its contenders.
The first of them are admitted, as many as fit beside what is running. Kinds with ``concurrency``
run beside each other; any other kind runs alone.

``next_up.rule_parameters`` returns the parameters, which list the kinds that have each option.

Two things here serve only the planner. Each ``ORDER BY`` keeps it on an index, also in a plan made
while the table is empty. ``COALESCE`` hides conditions from it: if it expected no row to pass, it
would sort all that wait.
"""

from operations.states.bookmarks import FIRST_SEQ, FIRST_SLOT
from operations.states.rates import HELD
from operations.states.shared_sql import IS_READY, START_ORDER

#: All that wait, except those that a dead operation blocks. One that is to be cancelled does no
#: more work, so nothing blocks it, and no order holds it.
_WAITING = f"""
SELECT * FROM operations_operation
WHERE resource = o.resource AND resource <> '' AND {IS_READY} AND seq >= {FIRST_SEQ}
  AND COALESCE(kind <> ALL(%(blockable_kinds)s::text[]) OR cancel_requested OR (
      SELECT dead.seq FROM operations_operation AS dead
      WHERE dead.resource = o.resource AND dead.resource <> '' AND dead.state = 'dead'
      ORDER BY dead.seq LIMIT 1
  ) >= seq, true)
"""

#: The caller is ``asking`` about it, or it is parked, or it became due within the seconds for which
#: a place is ``kept``. A limit may hold it for long, so it keeps no place meanwhile.
_IS_PRESENT = """(id = ANY(%(asking)s::uuid[]) OR (
    (parked OR COALESCE(sent_at, due_at) > statement_timestamp() - %(kept)s * interval '1 s')
    AND throttled IS NULL AND kind <> ALL(ARRAY(SELECT kind FROM held_kinds))
))"""

#: An operation of a fifo kind must be the first of all that wait.
_KEEPS_ORDER = f"""(kind <> ALL(%(fifo_kinds)s::text[]) OR cancel_requested
    OR id = (SELECT id FROM waiting ORDER BY {START_ORDER} LIMIT 1))"""

_CONTENDERS = f"""
SELECT id, priority, seq, COALESCE(
    (%(concurrencies)s::int[])[array_position(%(sharing_kinds)s::text[], kind::text)], 1
) AS concurrency
FROM waiting
WHERE COALESCE(not_before <= statement_timestamp() AND {_IS_PRESENT} AND {_KEEPS_ORDER}, false)
"""

#: As many contenders as the first one would run with. Unless some kind ``can_share``, that is one.
_HEAD = f"""
SELECT * FROM contender ORDER BY {START_ORDER} LIMIT CASE WHEN %(can_share)s
    THEN (SELECT concurrency FROM contender ORDER BY {START_ORDER} LIMIT 1) ELSE 1 END
"""

#: How many places are ``taken``, and whether each holder ``shares``.
_RUNNING = f"""
SELECT count(*) AS taken, bool_and(kind = ANY(%(sharing_kinds)s::text[])) AS shares FROM (
    SELECT kind FROM operations_operation AS other
    WHERE other.resource = o.resource AND other.resource <> '' AND other.state = 'running'
      AND other.slot >= {FIRST_SLOT}
    ORDER BY other.slot
) AS holder
"""

#: A contender is admitted if it would be alone, or if it fits and all before it share.
#: ``held_kinds`` stands apart, or its volatile function would make PostgreSQL read all contenders.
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
