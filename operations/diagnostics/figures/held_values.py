"""Reads which values of a dependency's ``per`` are held, and which calls wait for them."""

import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime

from django.template.defaultfilters import pluralize

from operations.database import Row, array, fetch_all
from operations.kinds import Kind, dependency_limits, registry
from operations.kinds.hidden import Filter
from operations.kinds.rate import OF_DEPENDENCY
from operations.models import Operation
from operations.observability.durations import duration
from operations.observability.redaction import HIDDEN
from operations.states.held_values import IS_HELD
from operations.states.shared_sql import BACKLOG, RUNNING

#: The most values of one dependency that are listed.
MOST = 100

#: The rows of a dependency. Those that a deploy has left by adding or removing ``per`` don't count.
_HELD = f"""
SELECT id, key, held_at,
    GREATEST(0, date_part('epoch', GREATEST(retry_at, trial_at) - statement_timestamp())) AS wait,
    (retry_at > GREATEST(trial_at, statement_timestamp())) IS TRUE AS is_asked
FROM operations_heldvalue AS held
WHERE kind = %(rate_of)s AND (key <> '') = %(has_per)s AND {IS_HELD}"""
#: Groups the values together with the open calls, because outdated statistics could turn a join
#: into a nested loop.
_WITH_CALLS = f"""
WITH calls AS (
    SELECT id, kind, rate_key, seq, state FROM {BACKLOG} AS o
    UNION ALL
    SELECT id, kind, rate_key, seq, state FROM operations_operation
    WHERE throttled AND finished_at IS NULL AND asleep
    UNION ALL
    SELECT id, kind, rate_key, seq, state FROM operations_operation WHERE {RUNNING}
), counted AS (
    SELECT max(value) AS value, count(*) FILTER (WHERE state = 'pending') AS waiting,
        (array_agg(call ORDER BY seq))[1] AS call
    FROM (
        SELECT key, id AS value, NULL AS call, NULL AS seq, NULL AS state FROM ({_HELD}) AS held
        UNION ALL
        SELECT CASE WHEN %(has_per)s THEN rate_key ELSE '' END, NULL, id, seq, state FROM calls
        WHERE kind = ANY(%(kinds)s::text[])
    ) AS both_tables
    GROUP BY key HAVING max(value) IS NOT NULL ORDER BY waiting DESC, value LIMIT {MOST}
)
SELECT * FROM counted, LATERAL ({_HELD} AND id = value) AS held ORDER BY waiting DESC, id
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
        LimitedService(name, rate, per, held := count(name), _holds(name) if held else [])
        for name, (rate, per) in sorted(dependency_limits.declared.items())
    ]


def _parameters(dependency: str) -> Row:
    has_per = bool(dependency_limits.declared[dependency].per)
    return {"rate_of": OF_DEPENDENCY + dependency, "has_per": has_per}


def count(dependency: str) -> int:
    """Return how many values of a dependency with ``rate`` or ``per`` are held."""
    query = f"SELECT count(*) FROM ({_HELD}) AS held"
    return int(fetch_all(query, _parameters(dependency))[0]["count"])


def _holds(dependency: str) -> list[Hold]:
    """Return the held values for which the most calls wait."""
    kinds = array(kind.name for kind in registry.limited_by(dependency))
    rows = fetch_all(_WITH_CALLS, _parameters(dependency) | {"kinds": kinds}, indexed=True)
    calls = Operation.objects.in_bulk([row["call"] for row in rows if row["call"]])
    return [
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


def _value_of(call: Operation | None) -> str:
    """Return a call's value for viewers. Only a call's arguments can tell what must be hidden."""
    if call is None:
        return HIDDEN
    return Filter.of(call).key(call.rate_key or "", registry.get(call.kind).rate_key)


def why_held(call: Operation, kind: Kind) -> Iterator[str]:
    """Describe the hold that keeps a call waiting, if there is one."""
    if not kind.limited_by:
        return
    parameters = _parameters(kind.limited_by) | {"key": call.rate_key if kind.has_per else ""}
    for row in fetch_all(f"{_HELD} AND key = %(key)s", parameters):
        who = f"{kind.limited_by} for {_value_of(call)!r}" if kind.has_per else kind.limited_by
        if row["is_asked"]:
            yield f"the Retry-After of {who} lasts for another {duration(row['wait'])}"
        else:
            yield f"the circuit breaker of {who} is open"
