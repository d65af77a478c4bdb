"""Status of every kind: its control, its backlog, and whether new operations are refused."""

from dataclasses import dataclass

from operations.database import fetch_all
from operations.kinds import registry
from operations.states.shared_sql import BACKLOG, BLOCKED_BY_DEAD, RUNNING


@dataclass(frozen=True)
class KindStatus:
    """A kind, its control, and its operations that have not ended.

    :param pending: without those that are scheduled for later, or suspended
    :param ready: pending operations that wait for no retry, deferral or decision
    :param behind_dead: the deprecated name of ``blocked``
    :param blocked: pending operations that wait behind a dead one until a person decides
    :param oldest: seconds since the oldest operation became due that never started; blocked
        ones do not count
    :param shedding: new operations are refused, since too many wait; at least those of the
        owners who have the most waiting
    """

    kind: str
    queue: str
    critical: bool
    accepting: bool = True
    paused: bool = False
    rate: float | None = None
    max_running: int | None = None
    pending: int = 0
    ready: int = 0
    blocked: int = 0
    behind_dead: int = 0
    running: int = 0
    oldest: float = 0.0
    shedding: bool = False


_BACKLOG = f"""
SELECT * FROM (
    SELECT kind, count(*) AS pending,
        count(*) FILTER (WHERE is_due AND NOT blocked) AS ready,
        count(*) FILTER (WHERE blocked) AS blocked,
        count(*) FILTER (WHERE blocked) AS behind_dead,
        round(extract(epoch FROM statement_timestamp() - min(ready_at) FILTER (
            WHERE epoch IS NULL AND NOT blocked)), 3)::float8 AS oldest
    FROM (
        SELECT kind, ready_at, epoch, {BLOCKED_BY_DEAD} AS blocked,
            not_before <= statement_timestamp() AND deferred_since IS NULL AS is_due
        FROM {BACKLOG} AS o OFFSET 0
    ) AS o GROUP BY kind
) AS pending FULL JOIN (
    SELECT kind, count(*) AS running FROM operations_operation
    WHERE {RUNNING} GROUP BY kind
) AS running USING (kind) FULL JOIN (
    SELECT kind, accepting, paused, rate, max_running,
        shed_until > statement_timestamp() AS shedding
    FROM operations_kindcontrol
) AS control USING (kind)
"""


def list_kinds() -> list[KindStatus]:
    """The status of every registered kind, in the order of their registration."""
    stored = {
        row["kind"]: {name: row[name] for name in row.keys() - {"kind"} if row[name] is not None}
        for row in fetch_all(_BACKLOG, {"blockable_kinds": registry.blockable()}, indexed=True)
    }
    return [
        KindStatus(kind.name, kind.queue, kind.critical, **stored.get(kind.name, {}))
        for kind in registry.kinds()
    ]
