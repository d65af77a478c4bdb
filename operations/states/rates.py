"""The part of ``next_up`` for rates: the one that a kind declares, and an operator's.

Each start is a row that counts for one period. The claim checks ``RATES`` and adds that row
under the lock of its key, so only the claim decides. The rest saves messages that would be refused.

The backlog of a kind without ``rate_key`` stays in line. With ``rate_key``, operations for which
their key has no room are *throttled*: the dispatcher no longer sees them. It sees one row for the
key, which is due when a start stops counting, and then releases as many as fit.
"""

import math
import uuid
from collections.abc import Iterable
from typing import Any, NamedTuple

from operations.database import INDEXES_ONLY, Row, execute, fetch_all, read_committed
from operations.kinds import Kind, registry
from operations.states.bookmarks import SENT_SINCE
from operations.states.shared_sql import IN_LINE, IS_DUE

#: The keys of a kind that one call releases, and the starts that one statement deletes.
BATCH = 2_000
#: Seconds after which to look at a key again whose room is promised. Those that have it may never
#: start, for example because they are cancelled.
RECHECK = 5
#: The part of a period for which room may stay unused, so that it is handed out in batches.
SLACK = 0.03

#: Each rate that applies to ``o``: no ``period`` has more than so many ``starts`` of its key. An
#: operator's rate allows ``ceil(rate)`` starts in the time that these take at that rate. Operations
#: that were accepted before their kind had a ``rate_key`` share one key.
RATES = """(
    SELECT %(rate_of)s::text AS kind, COALESCE(CASE WHEN %(keyed)s THEN o.rate_key END, '') AS key,
        %(starts)s::int AS starts, %(period)s::float8 AS period
    WHERE %(starts)s::int IS NOT NULL
    UNION ALL
    SELECT kind, '(operator)', ceil(rate)::int, ceil(rate) / rate FROM operations_kindcontrol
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


#: A message in the broker takes room too, since it starts soon.
_ROOM_OF_KIND = f"""
SELECT GREATEST(0, starts - started - (
    SELECT count(*) FROM operations_operation
    WHERE kind = %(kind)s AND {IN_LINE} AND sent_at >= {SENT_SINCE}
)) AS room, period, extract(epoch FROM lapses_at - statement_timestamp())::float8 AS lapses_in
FROM (SELECT %(kind)s::text AS kind, '' AS rate_key) AS o, LATERAL {RATES},
    operations_starts(rate.kind, rate.key, rate.period, false)
"""


class Room(NamedTuple):
    """How many more messages may be sent now, and if none, in how many seconds to ask again."""

    size: int
    wait: float


def room_of_kind(kind: Kind) -> Room | None:
    """What the rates allow that hold for all operations of a kind; None if it has no such rate."""
    parameters = {**rate_parameters(None if kind.rate_key else kind), "kind": kind.name}
    rows = fetch_all(_ROOM_OF_KIND, {**parameters, "controlled": True}, indexed=True)
    waits = [
        max(row["lapses_in"] or row["period"], SLACK * row["period"])
        for row in rows
        if not row["room"]
    ]
    return Room(min(row["room"] for row in rows), max(waits, default=0)) if rows else None


#: The room of each of ``keys``.
_ROOM = """
room AS MATERIALIZED (
    SELECT asked.key, started, lapses_at,
        GREATEST(0, %(starts)s::int - started - COALESCE(sent, 0)) AS room
    FROM unnest(%(keys)s::text[]) AS asked(key)
    CROSS JOIN operations_starts(%(rate_of)s, asked.key, %(period)s, false)
    LEFT JOIN (
        SELECT COALESCE(CASE WHEN %(keyed)s THEN rate_key END, '') AS key, count(*) AS sent
        FROM operations_operation
        WHERE kind = %(kind)s AND finished_at IS NULL AND state <> 'running' AND NOT asleep
          AND sent_at >= COALESCE((
              SELECT first_sent_at FROM operations_kindbookmark
              WHERE kind = %(kind)s AND first_sent_at <= statement_timestamp()
          ), '-infinity')
        GROUP BY 1
    ) AS in_broker ON in_broker.key = asked.key
)"""


def room_of(kind: Kind, keys: Iterable[str]) -> dict[str, int]:
    """How many more messages each of these keys may send now."""
    parameters = {**rate_parameters(kind), "kind": kind.name, "keys": list(keys)}
    rows = fetch_all(f"WITH {_ROOM} SELECT key, room FROM room", parameters, indexed=True)
    return {row["key"]: row["room"] for row in rows}


_KEYS = """
SELECT id, COALESCE(rate_key, '') AS key FROM operations_operation WHERE id = ANY(%(ids)s::uuid[])
"""
#: An operation of a fifo kind stays in line, or the next one would overtake it. ``due_at`` brings
#: it back if no dispatcher releases it, as after a downgrade.
_THROTTLE = f"""
UPDATE operations_operation
SET throttled = true, asleep = NOT %(fifo)s, parked = false, deferred_since = NULL,
    rate_key = COALESCE(rate_key, ''), due_at = statement_timestamp() + interval '1 hour'
WHERE id = ANY(ARRAY(
    SELECT id FROM operations_operation WHERE id = ANY(%(ids)s::uuid[]) AND ({IS_DUE}) IS TRUE
    FOR NO KEY UPDATE SKIP LOCKED
))
"""
_THROTTLED = """
SELECT id FROM operations_operation
WHERE kind = %(kind)s AND rate_key = room.key AND throttled AND finished_at IS NULL
  AND (state = 'pending' AND sent_at IS NULL AND not_before <= statement_timestamp()) IS TRUE
ORDER BY priority * -1, seq"""

#: ``DO UPDATE`` locks the row, so :func:`release` cannot drop it before it sees the new sleepers.
_WATCH = f"""
WITH {_ROOM}
INSERT INTO operations_throttledkey AS watched (kind, key, due_at)
SELECT %(kind)s, key, CASE WHEN started >= %(starts)s::int THEN lapses_at ELSE LEAST(
    lapses_at, statement_timestamp() + LEAST(%(period)s::float8, {RECHECK}) * interval '1 second'
) END
FROM room WHERE ({_THROTTLED} LIMIT 1) IS NOT NULL
ON CONFLICT (kind, key) DO UPDATE SET due_at = LEAST(watched.due_at, excluded.due_at)
"""


class Throttle:
    """Hands out the room of a kind's keys during one choice of the dispatcher."""

    def __init__(self, kind: Kind) -> None:
        self._kind = kind
        self._room: dict[str, int] = {}
        self._granted: set[uuid.UUID] = set()

    def within_rate(self, admitted: list[Row], due: list[Row]) -> list[Row]:
        """Return the ``admitted`` that fit, and throttle all others whose key has no room left."""
        if not self._kind.rate_key or not due:
            return admitted
        ids = list({row["id"] for row in (*admitted, *due)} - self._granted)
        keys = {row["id"]: row["key"] for row in fetch_all(_KEYS, {"ids": ids}, indexed=True)}
        if unknown := set(keys.values()) - self._room.keys():
            self._room |= room_of(self._kind, unknown)
        for row in admitted:
            if row["id"] in keys and self._room[keys[row["id"]]]:
                self._room[keys.pop(row["id"])] -= 1
                self._granted.add(row["id"])
        if full := {id: key for id, key in keys.items() if not self._room[key]}:
            parameters = {**rate_parameters(self._kind), "kind": self._kind.name}
            with read_committed():
                execute(INDEXES_ONLY, {})
                execute(_THROTTLE, {"ids": list(full), "fifo": self._kind.fifo})
                execute(_WATCH, {**parameters, "keys": list(set(full.values()))})
        return [row for row in admitted if row["id"] in self._granted]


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
_RELEASE = f"""
WITH {_ROOM}
UPDATE operations_operation SET throttled = NULL, asleep = false, due_at = statement_timestamp()
WHERE id = ANY(ARRAY(
    SELECT id FROM room, LATERAL ({_THROTTLED} LIMIT room.room FOR NO KEY UPDATE SKIP LOCKED) AS fit
))
"""


def _first_due(kinds: Iterable[Kind]) -> list[tuple[Kind, float]]:
    """Those of these kinds that have throttled keys, with the seconds until the first is due."""
    names = [kind.name for kind in kinds]
    rows = fetch_all(_FIRST_DUE, {"kinds": names}, indexed=True) if names else []
    return [(registry.get(row["name"]), row["wait"]) for row in rows]


def next_release(kinds: Iterable[Kind]) -> float:
    """In how many seconds to call :func:`release` for these kinds. It may be infinite."""
    waits = (max(wait, SLACK * _period_of_keys(kind)) for kind, wait in _first_due(kinds))
    return min(waits, default=math.inf)


def _period_of_keys(kind: Kind) -> float:
    return kind.parsed_rate.period if kind.rate_key and kind.parsed_rate else 0.0


def release(kinds: Iterable[Kind]) -> set[str]:
    """Put throttled operations back in line, as many as their keys have room for.

    :returns: the kinds with a key that was due
    """
    due = [kind for kind, wait in _first_due(kinds) if wait <= 0]
    for kind in due:
        parameters = {**rate_parameters(kind), "kind": kind.name}
        if not kind.rate_key:  # a deploy has removed it
            parameters |= {"starts": BATCH, "period": 0, "rate_of": ""}
        with read_committed():
            # What a crash undoes is due again, so the commit need not wait for the disk.
            execute(f"{INDEXES_ONLY} SET LOCAL synchronous_commit = off", {})
            parameters["keys"] = [row["key"] for row in fetch_all(_TAKE_KEYS, parameters)]
            execute(_RELEASE, parameters)
            execute(_WATCH, parameters)
    return {kind.name for kind in due}


_PRUNE = f"""
DELETE FROM operations_ratestart WHERE id = ANY(ARRAY(
    SELECT id FROM operations_ratestart WHERE until < statement_timestamp() - interval '1 minute'
    ORDER BY until LIMIT {BATCH} FOR UPDATE SKIP LOCKED
))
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
    """Delete starts that no longer count, and release the keys whose rate has changed or gone."""
    while execute(_PRUNE, {}, indexed=True) == BATCH:
        pass
    periods = {kind.name: _period_of_keys(kind) for kind in registry.kinds()}
    execute(_HURRY, {"kinds": list(periods), "periods": list(periods.values())}, indexed=True)
    release(kind for kind in registry.kinds() if not kind.rate_key)
