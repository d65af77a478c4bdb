"""Reads which values of a dependency's ``per`` are held, and which calls wait for them."""

import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime

from django.template.defaultfilters import pluralize

from operations.definitions import Kind, dependency_limits, registry
from operations.definitions.hidden import Filter
from operations.models import Operation
from operations.observability.durations import duration
from operations.observability.redaction import HIDDEN
from operations.operators.diagnostics.figures import common_outage
from operations.store.claiming.held_values import IS_HELD, parameters_of
from operations.store.database import Row, fetch_all
from operations.store.database.index_order import fetch_in_index_order
from operations.store.shared_sql import BACKLOG, RUNNING, START_ORDER

#: The most values of one dependency that are listed.
MOST = 100
#: The state of a dependency with ``per`` that holds values, but has no common outage.
SOME_HELD = "values held"

_COLUMNS = """id, key, held_at,
    GREATEST(0, date_part('epoch', GREATEST(retry_at, trial_at) - statement_timestamp())) AS wait,
    (retry_at > GREATEST(trial_at, statement_timestamp())) IS TRUE AS is_asked"""
#: The rows of a dependency. Those that a deploy has left by adding or removing ``per`` don't count.
_HELD = f"""
SELECT {_COLUMNS} FROM operations_heldvalue AS held
WHERE kind = %(rate_of)s AND (key <> '') = %(has_per)s AND {IS_HELD}"""
_KEY = "CASE WHEN %(has_per)s THEN rate_key ELSE '' END"
_THROTTLED = "operations_operation WHERE throttled AND finished_at IS NULL AND kind = name"
_OF_VALUE = f"SELECT id, seq FROM {_THROTTLED} AND rate_key = key ORDER BY {START_ORDER}"
_EACH_KIND = "unnest(%(kinds)s::text[]) AS name, LATERAL"
#: Selects the held values with the most calls, among ``limit`` throttled calls and as many others.
#: One value may fill that limit, so the first throttled calls of each listed value are counted too.
#: The values are grouped with the calls, since outdated statistics could make a join a nested loop.
_WITH_CALLS = f"""
WITH others AS MATERIALIZED (
    SELECT id, {_KEY} AS key, seq, state, throttled FROM (
        SELECT * FROM operations_operation WHERE {RUNNING} UNION ALL {BACKLOG}
    ) AS o WHERE kind = ANY(%(kinds)s::text[]) LIMIT %(limit)s
), throttled_calls AS MATERIALIZED (
    SELECT {_KEY} AS key FROM {_EACH_KIND} (
        SELECT rate_key FROM {_THROTTLED} ORDER BY rate_key
    ) AS o LIMIT %(limit)s
), counted AS MATERIALIZED (
    SELECT max(value) AS value, sum(calls) AS waiting, min(seq) AS seq FROM (
        SELECT key, id AS value, 0 AS calls, NULL::bigint AS seq FROM ({_HELD}) AS held
        UNION ALL
        SELECT key, NULL, (state = 'pending')::int, seq FROM others WHERE throttled IS NOT TRUE
        UNION ALL
        SELECT key, NULL, 1, NULL FROM throttled_calls
    ) AS both_tables
    GROUP BY key HAVING max(value) IS NOT NULL ORDER BY waiting DESC, value LIMIT {MOST}
), oldest AS MATERIALIZED (
    SELECT id, seq FROM others WHERE (seq IN (SELECT seq FROM counted)) IS TRUE
)
SELECT held.*, GREATEST(waiting, (
    SELECT count(*) FROM {_EACH_KIND} ({_OF_VALUE} LIMIT 10) AS first
)) AS waiting, %(limit)s IN (
    (SELECT count(*) FROM others), (SELECT count(*) FROM throttled_calls)
) AS is_partial, (
    SELECT id FROM (
        SELECT id, seq FROM oldest WHERE seq = counted.seq
        UNION ALL
        SELECT first.* FROM {_EACH_KIND} ({_OF_VALUE} LIMIT 1) AS first
    ) AS candidates ORDER BY seq LIMIT 1
) AS call
FROM counted, LATERAL (
    SELECT {_COLUMNS} FROM operations_heldvalue WHERE id = value LIMIT 1
) AS held
ORDER BY waiting DESC, id
"""


@dataclass(frozen=True)
class Hold:
    """A held value, or a dependency without ``per`` that has sent a ``Retry-After``.

    :param value: as a viewer may see it; empty without ``per``
    :param reason: ``open breaker`` or ``Retry-After``
    :param wait: seconds until the next trial, or the end of the ``Retry-After``
    :param first_call: the oldest open call
    """

    id: int
    value: str
    reason: str
    since: datetime
    wait: float
    waiting: int
    first_call: uuid.UUID | None


@dataclass(frozen=True)
class LimitedService:
    """A dependency with ``rate`` or ``per``. ``held`` also counts the holds that are not listed."""

    name: str
    rate: str
    per: str
    held: int
    holds: list[Hold]

    @property
    def summary(self) -> str:
        words = [f"rate {self.rate}"] if self.rate else []
        if self.per:
            words.append(f"per {self.per}, {self.held:,} value{pluralize(self.held)} held")
        rest = f", of which the {MOST} with the most calls are listed" if self.held > MOST else ""
        return " ".join(words) + rest


def services() -> list[LimitedService]:
    return [
        LimitedService(name, rate, per, held := count(name), holds(name)[0] if held else [])
        for name, (rate, per) in sorted(dependency_limits.declared.items())
    ]


def _parameters(dependency: str) -> Row:
    has_per = bool(dependency_limits.declared[dependency].per)
    return parameters_of(dependency) | {"has_per": has_per}


def count(dependency: str) -> int:
    """Return how many values of a dependency with ``rate`` or ``per`` are held."""
    query = f"SELECT count(*) FROM ({_HELD}) AS held"
    return int(fetch_all(query, _parameters(dependency))[0]["count"])


def state_of(dependency: str, held: int) -> str:
    """Sum up the circuit breakers of a dependency with ``per``, of which so many are ``held``."""
    if held >= common_outage.FEWEST and common_outage.active_values(dependency).is_outage:
        return "open"
    return SOME_HELD if held else "closed"


def holds(dependency: str, limit: int | None = None) -> tuple[list[Hold], bool]:
    """Return the held values for which the most calls wait, and whether more calls may wait.

    :param limit: how many throttled calls to read, and how many others
    """
    rows = fetch_in_index_order(_WITH_CALLS, _parameters(dependency) | {"limit": limit})
    calls = Operation.objects.in_bulk([row["call"] for row in rows if row["call"]])
    found = [
        Hold(
            row["id"],
            row["key"] and _value_of(calls.get(row["call"])),
            "Retry-After" if row["is_asked"] else "open breaker",
            row["held_at"],
            row["wait"],
            row["waiting"],
            row["call"],
        )
        for row in rows
    ]
    return found, any(row["is_partial"] for row in rows)


def _value_of(call: Operation | None) -> str:
    """Return a call's value for viewers. Only a call's arguments can tell what must be hidden."""
    if call is None:
        return HIDDEN
    return Filter.of(call).key(call.rate_key or "", registry.get(call.kind).rate_key)


def why_held(call: Operation, kind: Kind, id: int) -> Iterator[str]:
    """Describe the hold with this id, which keeps a call waiting."""
    for row in fetch_all(f"{_HELD} AND id = %(id)s", _parameters(kind.limited_by) | {"id": id}):
        who = f"{kind.limited_by} for {_value_of(call)!r}" if kind.has_per else kind.limited_by
        if row["is_asked"]:
            yield f"the Retry-After of {who} lasts for another {duration(row['wait'])}"
        else:
            yield f"the circuit breaker of {who} is open"
