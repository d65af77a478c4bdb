"""Tells a common outage of the values of ``per`` from a few dead endpoints.

In a common outage, the values whose circuit breakers have opened lately outnumber those that have
worked lately. "Lately" begins an hour before the last success or the outage's notice, so an outage
doesn't end merely because time passes. Successes count for another hour, since breakers open late.
"""

import json
from typing import NamedTuple

from operations.database.index_order import fetch_in_index_order
from operations.kinds import registry
from operations.states import held_values

#: Fewer values than this can fail together by chance.
FEWEST = 5
#: How many of the newest done calls are read, and for how many of those the requests are checked.
#: Each value gets one check before any gets a second, so that a busy value doesn't hide the others.
READ, CHECKED = 6_000, 2_000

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
)
SELECT (SELECT count(*) FROM opened WHERE held_at > since) AS failing, (
    SELECT count(*) FROM (
        SELECT rate_key FROM successes WHERE at > since - interval '1 hour'
        EXCEPT SELECT key FROM opened
    ) AS others
) AS working
FROM period
"""


class ActiveValues(NamedTuple):
    """How many values of a dependency have begun to fail lately, and how many others work."""

    failing: int = 0
    working: int = 0

    @property
    def mostly_work(self) -> bool:
        return self.working >= max(1, self.failing)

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
        "subject": subject_of(dependency),
    }
    return ActiveValues(**fetch_in_index_order(_VALUES, parameters)[0])
