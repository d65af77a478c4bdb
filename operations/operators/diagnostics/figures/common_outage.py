"""Tells a common outage of the values of ``per`` from a few dead endpoints.

In a common outage, the values whose circuit breakers have opened lately outnumber those that have
worked lately. "Lately" begins an hour before the last success or the outage's notice, so an outage
doesn't end merely because time passes. Successes count for another hour, since breakers open late.

A success from before the failures began doesn't show that the service still works. So the failing
values are also compared with only those that have succeeded since.
"""

import json
from bisect import bisect
from datetime import datetime
from typing import NamedTuple

from operations.definitions import registry
from operations.store.claiming import held_values
from operations.store.database.index_order import fetch_in_index_order

#: Fewer values than this can fail together by chance.
FEWEST = 5
#: How many done calls and attempts are read, and how many calls have their requests checked.
#: Each value gets one check before any gets a second, so that a busy value doesn't hide the others.
READ, CHECKED = 6_000, 2_000

#: Selects when each failing value began to fail, and when each other value last succeeded. The rows
#: are grouped, since outdated statistics could make a join a nested loop.
_VALUES = f"""
WITH done AS MATERIALIZED (
    SELECT newest.* FROM unnest(%(kinds)s::text[]) AS name, LATERAL (
        SELECT id, epoch, rate_key, finished_at FROM operations_operation
        WHERE kind = name AND finished_at IS NOT NULL AND state = 'done'
        ORDER BY id DESC LIMIT %(read)s
    ) AS newest
    ORDER BY row_number() OVER (PARTITION BY rate_key COLLATE "C" ORDER BY finished_at DESC),
        finished_at DESC
    LIMIT {CHECKED}
), successes AS MATERIALIZED (
    SELECT rate_key, max((
        SELECT finished_at FROM operations_attempt
        WHERE operation_id = done.id AND epoch = done.epoch
          AND details -> 'calls' @> %(success)s::jsonb
    )) AS at
    FROM done WHERE rate_key <> '' GROUP BY rate_key
), period AS MATERIALIZED (
    SELECT LEAST(statement_timestamp(), (SELECT max(at) FROM successes), (
        SELECT min(began_at) FROM operations_notice WHERE subject = %(subject)s AND ended_at IS NULL
    )) - interval '1 hour' AS since
), opened AS MATERIALIZED (
    SELECT key, held_at FROM operations_heldvalue WHERE kind = %(rate_of)s AND trial_at IS NOT NULL
), failures AS (
    SELECT (SELECT rate_key FROM operations_operation WHERE id = operation_id), started_at FROM (
        SELECT * FROM operations_attempt
        WHERE finished_at <= (SELECT max(held_at) FROM opened, period WHERE held_at > since)
        ORDER BY finished_at DESC LIMIT {READ}
    ) AS recent WHERE dependency = %(name)s AND outcome IN ('retry', 'dead')
), by_value AS (
    SELECT max(held_at) AS held_at, max(success) AS success, array_agg(failure) AS failures FROM (
        SELECT key, held_at, NULL::timestamptz AS success, NULL::timestamptz AS failure FROM opened
        UNION ALL SELECT rate_key, NULL, at, NULL FROM successes
        UNION ALL SELECT rate_key, NULL, NULL, started_at FROM failures
    ) AS events GROUP BY key
)
SELECT ARRAY(
    SELECT (SELECT LEAST(held_at, min(at)) FROM unnest(failures) AS at
        WHERE at > GREATEST(success, since - interval '1 hour'))
    FROM by_value WHERE held_at > since
) AS first_failures, ARRAY(
    SELECT success FROM by_value WHERE held_at IS NULL AND success > since - interval '1 hour'
) AS last_successes
FROM period
"""


class ActiveValues(NamedTuple):
    """How many values of a dependency have begun to fail lately, and how many others worked."""

    failing: int = 0
    working: int = 0
    #: Too few of the ``working`` values have succeeded since the failures began.
    is_outdated: bool = False

    @property
    def total(self) -> int:
        return self.failing + self.working

    @property
    def mostly_work(self) -> bool:
        return self.working >= max(1, self.failing) and not self.is_outdated

    @property
    def is_outage(self) -> bool:
        return self.failing >= FEWEST and not self.mostly_work


def subject_of(dependency: str) -> str:
    """Return the name of the dependency's outage in the stored notices."""
    return f"values:{dependency}"


def active_values(dependency: str) -> ActiveValues:
    parameters = held_values.parameters_of(dependency) | {
        "read": READ // max(1, len(registry.limited_by(dependency))),
        "success": json.dumps([{"dependency": dependency, "result": "ok"}]),
        "name": dependency,
        "subject": subject_of(dependency),
    }
    (row,) = fetch_in_index_order(_VALUES, parameters)
    failing, working = row["first_failures"], row["last_successes"]
    return ActiveValues(len(failing), len(working), _are_outdated(working, failing))


def _are_outdated(last_successes: list[datetime], first_failures: list[datetime]) -> bool:
    """Return whether, since some moment, more values have begun to fail than have succeeded.

    Each first failure is tried as that moment, so that an endpoint which died earlier hides no
    outage. A moment doesn't count if most of the other values have succeeded since.
    """
    successes = sorted(last_successes)
    for failing, began in enumerate(sorted(first_failures, reverse=True), 1):
        before = bisect(successes, began)
        since = len(successes) - before
        if failing >= FEWEST and since < failing and since <= before:
            return True
    return False
