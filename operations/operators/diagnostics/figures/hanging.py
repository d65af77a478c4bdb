"""Finds attempts that have run far longer than is usual for their task or operation."""

import time
import uuid
from collections import Counter
from dataclasses import dataclass

from operations.operators.diagnostics.figures import kind_history
from operations.store.database import fetch_all
from operations.store.shared_sql import CLAIM_IS_ALIVE, RUNNING

#: An attempt may run this many times as long as its task's p95 run time in the last week.
FACTOR = 10
#: No attempt counts as hanging before ``SHORTEST`` seconds, or before ``SHORTEST_IF_NEW`` if its
#: task has had fewer than ``KNOWN`` attempts in the last week.
SHORTEST, SHORTEST_IF_NEW = 60, 3600
KNOWN = 3
_WEEK = 7 * 86_400

#: Selects the attempts that have run for a long time. Those whose worker has died are left out,
#: since a dispatcher is about to make their calls pending again.
_RUNNING_LONG = f"""
SELECT id, kind, split_part(claimed_by, '/', 1) AS worker,
    extract(epoch FROM statement_timestamp() - started_at)::float8 AS seconds
FROM operations_operation AS o
WHERE {RUNNING} AND {CLAIM_IS_ALIVE}
  AND started_at < statement_timestamp() - %(shortest)s * interval '1 second'
ORDER BY started_at LIMIT 10000
"""


@dataclass(frozen=True)
class Hanging:
    """An attempt that seems to hang.

    :param seconds: how long the attempt has run
    :param usual: its task's median run time in seconds; None if no attempt has ended within a week
    """

    id: uuid.UUID
    kind: str
    worker: str
    seconds: float
    usual: float | None


def attempts() -> list[Hanging]:
    """Return the attempts that seem to hang, the longest first."""
    rows = fetch_all(_RUNNING_LONG, {"shortest": SHORTEST}, indexed=True)
    times = {kind: _run_times(kind) for kind in {row["kind"] for row in rows}}
    limits = {kind: _limit(buckets) for kind, buckets in times.items()}
    return [
        Hanging(**row, usual=kind_history.percentile(times[row["kind"]], 0.5) or None)
        for row in rows
        if row["seconds"] > limits[row["kind"]]
    ]


def _run_times(kind: str) -> Counter[int]:
    return sum(kind_history.run_times(kind, _WEEK, int(time.time()) - _WEEK).values(), Counter())


def _limit(buckets: Counter[int]) -> float:
    if buckets.total() < KNOWN:
        return max(SHORTEST_IF_NEW, FACTOR * kind_history.percentile(buckets, 1))
    # Ignore the slowest attempt. Among few attempts, one earlier hang would hide the next.
    usual = buckets - Counter([max(buckets)])
    # Allow at least twice the p99.5 run time, for a task whose run times vary widely.
    slow = kind_history.percentile(usual, 0.995)
    return max(FACTOR * kind_history.percentile(usual, 0.95), 2 * slow)
