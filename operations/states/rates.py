"""The part of ``next_up`` for limits: the rate that a kind declares, and an operator's controls.

Each start is a row that counts for one period. The claim checks ``RATES`` and adds that row under
the lock of its key, so only the claim decides. The rows of a key are numbered, which lets the
function ``operations_starts`` count them by reading the first and the last.

While a kind is paused or at a limit it is *held*, and its backlog stays ready. With ``rate_key``,
the operations of a key that has used up its rate are *throttled* instead, so that other keys can
pass. Workers no longer see them. The dispatcher sees one row for the key, which is due when a start
stops counting, and then puts as many back as fit.
"""

import json
import math
import uuid
from collections.abc import Collection, Iterable
from typing import Any

from operations.database import (
    INDEXES_ONLY,
    agenda,
    execute,
    fetch_all,
    fetch_one,
    finds,
    read_committed,
    search,
)
from operations.kinds import Kind, registry
from operations.states import loops
from operations.states.claimed_row import ClaimedRow
from operations.states.shared_sql import IS_DUE, RUNNING
from sekali.celery_kinds import QUEUE_CONTROL

#: The keys of a kind that one call puts back, and the starts that one statement deletes.
BATCH = 2_000
#: Seconds after which to look again at a key that has room. The operations that were put back for
#: it may never start, for example because they are cancelled.
RECHECK = 1
#: The part of a period for which room may stay unused, so that it is handed out in batches.
SLACK = 0.03

#: An operator's rate allows ``ceil(rate)`` starts in the time that these take at that rate.
_OPERATORS_RATE = "'(operator)' AS key, ceil(rate)::int AS starts, ceil(rate) / rate AS period"
#: The kinds that resume from one pause share its rate.
_COUNTED_AS = "CASE WHEN resumed_at IS NULL THEN kind ELSE pause_name END::text"

#: Each rate that applies to ``o``: no ``period`` has more than so many ``starts`` of its key.
#: Operations that were accepted before their kind had a ``rate_key`` share one key.
RATES = f"""(
    SELECT %(rate_of)s::text AS kind, COALESCE(CASE WHEN %(keyed)s THEN o.rate_key END, '') AS key,
        %(starts)s::int AS starts, %(period)s::float8 AS period
    WHERE %(starts)s::int IS NOT NULL
    UNION ALL
    SELECT {_COUNTED_AS}, {_OPERATORS_RATE} FROM operations_kindcontrol
    WHERE %(controlled)s AND kind = %(kind)s AND rate IS NOT NULL
) AS rate"""


def rate_parameters(kind: Kind | None) -> dict[str, Any]:
    """The rate that a kind declares, for statements. Earlier names of a kind share its rate."""
    if kind is None or kind.parsed_rate is None:
        return {"starts": None, "period": None, "rate_of": "", "keyed": False}
    return {
        **kind.parsed_rate._asdict(),
        "rate_of": kind.alias_of or kind.name,
        "keyed": bool(kind.rate_key),
    }


#: The kinds of which nothing can start now. ``until`` is known only for a rate. A count for
#: each control would look so costly to PostgreSQL that it might compile the statement at each run.
HELD = f"""(
    SELECT kind::text, NULL::timestamptz AS until FROM operations_kindcontrol AS control
    WHERE paused OR max_running IS NOT NULL AND max_running <= cardinality(array_positions(ARRAY(
        SELECT kind FROM operations_operation WHERE {RUNNING}
    ), control.kind))
    UNION ALL
    SELECT rate.kind, lapses_at FROM (
        SELECT kind::text, {_COUNTED_AS} AS rate_of, {_OPERATORS_RATE} FROM operations_kindcontrol
        WHERE rate IS NOT NULL
        UNION ALL
        SELECT kind, rate_of, '', starts, period FROM jsonb_to_recordset(%(declared)s::jsonb)
            AS declared(kind text, rate_of text, starts int, period float8)
        WHERE %(declared)s::jsonb IS NOT NULL
    ) AS rate, operations_starts(rate_of, rate.key, period, false)
    WHERE started >= starts
) AS held"""


def held_parameters(kinds: Iterable[Kind]) -> dict[str, Any]:
    """The parameters of ``HELD``, which looks at the declared rates of these kinds only."""
    declared = [
        {"kind": kind.name, **rate_parameters(kind)}
        for kind in kinds
        if kind.rate and not kind.rate_key
    ]
    return {"declared": json.dumps(declared) if declared else None}


_HELD_FOR = f"""
SELECT kind, extract(epoch FROM until - statement_timestamp())::float8 AS wait FROM {HELD}
ORDER BY until NULLS LAST
"""


def held(kinds: Iterable[Kind]) -> dict[str, float]:
    """Which of these kinds are held, and for how many seconds. The time may be infinite."""
    asked = {kind.name: kind for kind in kinds}
    rows = fetch_all(_HELD_FOR, held_parameters(asked.values()), prepared=True)
    return {
        row["kind"]: math.inf if row["wait"] is None else row["wait"]
        for row in rows
        if row["kind"] in asked
    }


_PAUSED_QUEUES = f"""
SELECT kind FROM operations_kindcontrol WHERE paused AND starts_with(kind, '{QUEUE_CONTROL}')
"""

#: For the claim: a Celery call ``o`` waits while the queue to which it is routed is paused. That is
#: its task's ``own_queue`` unless another is stored. Other kinds are paused with their queue.
QUEUE_IS_OPEN = f"""(%(own_queue)s::text IS NULL OR NOT EXISTS (
    {_PAUSED_QUEUES} AND substr(kind, {len(QUEUE_CONTROL) + 1}) = COALESCE(
        (SELECT queue FROM operations_operation WHERE id = o.id), %(own_queue)s::text)
))"""

_PAUSED = "SELECT kind FROM operations_kindcontrol WHERE paused"
#: Whether ``o`` runs a paused task in its loop. The payload is read only during a pause.
IS_PAUSED_LOOP = f"(EXISTS ({_PAUSED}) AND {loops.INNER_KIND} IN ({_PAUSED})) IS TRUE"
#: For the claim of a call that ``is_loop``, whose ``next`` candidate has no payload.
LOOP_IS_OPEN = f"""(NOT %(is_loop)s OR NOT EXISTS (
    SELECT FROM operations_operation AS o WHERE id = (SELECT id FROM next) AND {IS_PAUSED_LOOP}
))"""


def paused_queues() -> list[str]:
    """The queues that an operator has paused."""
    rows = fetch_all(_PAUSED_QUEUES, {}, prepared=True)
    return [row["kind"].removeprefix(QUEUE_CONTROL) for row in rows]


_WAIT_FOR_ROOM = f"""
SELECT extract(epoch FROM max(lapses_at) - statement_timestamp())::float8 AS wait
FROM (SELECT %(key)s::text AS rate_key) AS o, LATERAL {RATES},
    operations_starts(rate.kind, rate.key, rate.period, false)
WHERE started >= starts
"""


def wait_for_room(kind: Kind, rate_key: str | None = None) -> float:
    """In how many seconds the rates allow an operation to start; 0 if they do now."""
    parameters = {**rate_parameters(kind), "kind": kind.name, "key": rate_key, "controlled": True}
    return float((fetch_one(_WAIT_FOR_ROOM, parameters) or {}).get("wait") or 0)


_LOCK_KEYS_OF = """
SELECT pg_advisory_xact_lock(hashtext('sekali.rate'), hashtext(kind || ' ' || key))
FROM operations_ratestart WHERE id = ANY(%(ids)s::bigint[]) ORDER BY id
"""
_REFUND = """
WITH refunded AS (
    DELETE FROM operations_ratestart WHERE id = ANY(%(ids)s::bigint[]) RETURNING kind, key, until
)
UPDATE operations_ratestart AS later SET number = number - gap.starts
FROM (SELECT kind, key, count(*) AS starts, max(until) FROM refunded GROUP BY kind, key) AS gap
WHERE later.kind = gap.kind AND later.key = gap.key AND later.until > gap.max
"""


def refund(claim: ClaimedRow) -> None:
    """Stop counting a claim whose handler does not start."""
    if claim.counted:
        with read_committed():
            execute(INDEXES_ONLY + _LOCK_KEYS_OF, {"ids": claim.counted})
            execute(_REFUND, {"ids": claim.counted})


# --- rate_key -------------------------------------------------------------------------

#: The room of each of ``keys``.
_ROOM = """
room AS MATERIALIZED (
    SELECT key, lapses_at, GREATEST(0, %(starts)s::int - started) AS room
    FROM unnest(%(keys)s::text[]) AS key, operations_starts(%(rate_of)s, key, %(period)s, false)
)"""

_WITHOUT_ROOM = """
WITH asked AS MATERIALIZED (
    SELECT COALESCE(rate_key, '') AS key, array_agg(id) AS ids FROM operations_operation
    WHERE id = ANY(%(ids)s::uuid[]) GROUP BY 1
)
SELECT key, ids FROM asked, operations_starts(%(rate_of)s, key, %(period)s, false)
WHERE started >= %(starts)s::int
"""
#: Operations parked behind them go too, or their resource would wake one after the other.
#:
#: An operation of a fifo kind stays ready, or the next one would overtake it. ``due_at`` brings
#: it back if no dispatcher does, as after a downgrade.
_THROTTLE = f"""
UPDATE operations_operation
SET throttled = true, asleep = NOT %(fifo)s, parked = false, deferred_since = NULL,
    rate_key = COALESCE(rate_key, ''), due_at = statement_timestamp() + interval '1 hour'
WHERE id = ANY(ARRAY(
    SELECT id FROM operations_operation WHERE id = ANY(%(ids)s::uuid[] || ARRAY(
        SELECT behind.id FROM (
            SELECT DISTINCT resource, rate_key FROM operations_operation
            WHERE id = ANY(%(ids)s::uuid[]) AND NOT %(fifo)s
        ) AS first, LATERAL (
            SELECT id FROM operations_operation
            WHERE parked AND finished_at IS NULL AND resource = first.resource AND kind = %(kind)s
              AND rate_key IS NOT DISTINCT FROM first.rate_key LIMIT {BATCH}
        ) AS behind
    )) AND ({IS_DUE}) IS TRUE
    FOR NO KEY UPDATE SKIP LOCKED
))
RETURNING resource
"""
_THROTTLED = """
SELECT id FROM operations_operation AS o
WHERE kind = %(kind)s AND rate_key = room.key AND throttled AND finished_at IS NULL
  AND (state = 'pending' AND sent_at IS NULL AND not_before <= statement_timestamp()) IS TRUE"""

#: ``DO UPDATE`` locks the row, so :func:`unthrottle` cannot drop it before it sees these.
_WATCH = f"""
WITH {_ROOM}
INSERT INTO operations_throttledkey AS watched (kind, key, due_at)
SELECT %(kind)s, key, CASE WHEN room = 0 THEN lapses_at ELSE LEAST(
    lapses_at, statement_timestamp() + LEAST(%(period)s::float8, {RECHECK}) * interval '1 second'
) END
FROM room WHERE ({_THROTTLED} ORDER BY priority * -1, seq LIMIT 1) IS NOT NULL ORDER BY key
ON CONFLICT (kind, key) DO UPDATE SET due_at = LEAST(watched.due_at, excluded.due_at)
"""


def throttle(kind: Kind, ids: Collection[uuid.UUID]) -> tuple[set[uuid.UUID], set[str]]:
    """Throttle those of these operations whose key has no room.

    :returns: their ids, and the resources on which they have given up their places
    """
    if not kind.rate_key or not ids:
        return set(), set()
    parameters = {**rate_parameters(kind), "kind": kind.name, "fifo": kind.fifo}
    full = fetch_all(_WITHOUT_ROOM, {**parameters, "ids": list(ids)}, indexed=True)
    if not full:
        return set(), set()
    waiting = [id for row in full for id in row["ids"]]
    with read_committed():
        rows = fetch_all(INDEXES_ONLY + _THROTTLE, {**parameters, "ids": waiting})
        execute(_WATCH, {**parameters, "keys": [row["key"] for row in full]})
    return set(waiting), {row["resource"] for row in rows} - {""}


_FIRST_DUE = """
SELECT name, extract(epoch FROM due_at - statement_timestamp())::float8 AS wait
FROM unnest(%(kinds)s::text[]) AS name CROSS JOIN LATERAL (
    SELECT due_at FROM operations_throttledkey WHERE kind = name ORDER BY due_at LIMIT 1
) AS first
WHERE NOT EXISTS (SELECT FROM operations_kindcontrol WHERE kind = name AND paused)
"""
_TAKE_KEYS = f"""
DELETE FROM operations_throttledkey WHERE id = ANY(ARRAY(
    SELECT id FROM operations_throttledkey WHERE kind = %(kind)s AND due_at <= statement_timestamp()
    ORDER BY due_at LIMIT {BATCH} FOR UPDATE SKIP LOCKED
))
RETURNING key
"""
#: The first that fit, and also the first on free resources. The former may have to wait for their
#: resource, and must not keep the room from the latter meanwhile.
_UNTHROTTLE = f"""
WITH {_ROOM}
UPDATE operations_operation SET throttled = NULL, asleep = false, due_at = statement_timestamp()
WHERE id = ANY(ARRAY(
    SELECT id FROM room, unnest(ARRAY[false, true]) AS only_free, LATERAL (
        {_THROTTLED} AND (NOT only_free OR o.resource = '' OR (
            SELECT true FROM operations_operation
            WHERE resource = o.resource AND resource <> '' AND state = 'running'
            ORDER BY slot LIMIT 1
        ) IS NULL)
        ORDER BY priority * -1, seq LIMIT room.room FOR NO KEY UPDATE SKIP LOCKED
    ) AS fit
))
"""


def _first_due(kinds: Iterable[Kind]) -> list[tuple[Kind, float]]:
    """Return the kinds that have throttled keys, with the seconds until the first is due."""
    names = [kind.name for kind in kinds]
    rows = search(_FIRST_DUE, {"kinds": names}) if names else []
    return [(registry.get(row["name"]), row["wait"]) for row in rows]


def _period_of_keys(kind: Kind) -> float:
    return kind.parsed_rate.period if kind.rate_key and kind.parsed_rate else 0.0


def unthrottle(kinds: Collection[Kind]) -> float:
    """Make throttled operations ready again, as many as their keys have room for.

    :returns: in how many seconds to call this again. It may be infinite
    """
    first_due = _first_due(kinds)
    due = [kind for kind, wait in first_due if wait <= 0]
    for kind in due:
        parameters = {**rate_parameters(kind), "kind": kind.name}
        if not kind.rate_key:  # a deploy has removed it
            parameters |= {"starts": BATCH, "period": 0, "rate_of": ""}
        with read_committed():
            # What a crash undoes is due again, so the commit need not wait for the disk.
            execute(f"{INDEXES_ONLY} SET LOCAL synchronous_commit = off", {})
            parameters["keys"] = [row["key"] for row in fetch_all(_TAKE_KEYS, parameters)]
            execute(_UNTHROTTLE, parameters)
            execute(_WATCH, parameters)
    waits = _first_due(kinds) if due else first_due
    return min((max(wait, SLACK * _period_of_keys(kind)) for kind, wait in waits), default=math.inf)


_LAPSED = f"""
SELECT id FROM operations_ratestart WHERE until < statement_timestamp() - interval '1 minute'
ORDER BY until LIMIT {BATCH}"""
_PRUNE = f"""
DELETE FROM operations_ratestart WHERE id = ANY(ARRAY({_LAPSED} FOR UPDATE SKIP LOCKED))
"""
#: No key has to wait longer than a period, unless a deploy has shortened or removed that.
_HURRY = f"""
UPDATE operations_throttledkey SET due_at = statement_timestamp() WHERE id = ANY(ARRAY(
    SELECT late.id FROM unnest(%(kinds)s::text[], %(periods)s::float8[]) AS known (name, period),
    LATERAL (
        SELECT id FROM operations_throttledkey
        WHERE kind = name AND due_at > statement_timestamp() + period * interval '1 second'
        ORDER BY due_at LIMIT {BATCH} FOR UPDATE SKIP LOCKED
    ) AS late
))
"""


def tidy() -> None:
    """Delete starts that no longer count, and free the keys whose rate has changed or gone."""
    while not agenda.rules_out(_LAPSED, {}) and execute(_PRUNE, {}, indexed=True) == BATCH:
        pass
    if not finds("SELECT FROM operations_throttledkey LIMIT 1", {}):
        return
    periods = {kind.name: _period_of_keys(kind) for kind in registry.kinds()}
    execute(_HURRY, {"kinds": list(periods), "periods": list(periods.values())}, indexed=True)
    unthrottle([kind for kind in registry.kinds() if not kind.rate_key])
