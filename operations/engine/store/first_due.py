"""Finds the first due call of each operation, which the dispatcher asks for in each round.

Names in this module call it the operation's *front*. A *cutoff* is a time before which a search
skips index entries, because it expects only stale ones there.
"""

import json
from collections import defaultdict
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import NamedTuple

from operations.store.claiming.next_up import TENANT
from operations.store.cutoff import COSTLY, FUTILE_VISITS, Cutoff
from operations.store.database import agenda, array, fetch_all
from operations.store.shared_sql import IS_DUE, RUNNING
from sekali.conf import conf

#: Selects the first due call for each of ``kinds``. ``futile_visits`` is a running total of the
#: stale index entries read. The join's condition makes PostgreSQL evaluate ``before`` first.
_FRONTS = f"""
SELECT name, first.*, statement_timestamp() AS seen_at, {FUTILE_VISITS} - before AS futile_visits
FROM (SELECT {FUTILE_VISITS} AS before) AS counted CROSS JOIN unnest(%(kinds)s::text[]) AS name
LEFT JOIN LATERAL (
    SELECT priority * -1 AS rank, {TENANT} AS tenant, seq, due_at FROM operations_operation
    WHERE kind = name AND NOT parked AND {IS_DUE}
      AND due_at >= COALESCE(%(cutoffs)s::jsonb ->> name, '-infinity')::timestamptz
    ORDER BY rank, tenant, seq LIMIT 1
) AS first ON before IS NOT NULL
"""
#: Returns a row if any operation has a due call, or if searching has visited so many stale index
#: entries that later searches should skip them.
_ANY_NEWS = f"SELECT FROM ({_FRONTS}) AS front WHERE seq IS NOT NULL OR futile_visits >= {COSTLY}"
#: Lists the open transactions that have written to the table of calls. Any role may read
#: ``pg_locks``.
_WRITERS = """
SELECT statement_timestamp() AS seen_at, ARRAY(
    SELECT virtualtransaction FROM pg_locks
    WHERE relation = 'operations_operation'::regclass AND mode = 'RowExclusiveLock'
      AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
) AS writers
"""
_LAST_STARTS = f"""
SELECT kind, max(started_at) AS started_at FROM (
    SELECT kind, started_at FROM operations_operation WHERE {RUNNING}
    UNION ALL (SELECT kind, started_at FROM operations_attempt ORDER BY finished_at DESC LIMIT 200)
) AS recent GROUP BY kind
"""
_LONG_AGO = datetime.min.replace(tzinfo=UTC)


def last_starts() -> dict[str, datetime]:
    """Return the latest start of each task or operation that is running or has just run."""
    return {row["kind"]: row["started_at"] for row in fetch_all(_LAST_STARTS, {}, indexed=True)}


class Due(NamedTuple):
    """Says that an operation has due calls, which a worker could pull.

    :param front: the first call's position in the index, which advances as workers take calls
    :param seen_at: when that was read, by the database's clock
    """

    front: tuple[int, str, int]
    seen_at: datetime


class Fronts:
    """Searches for due calls on behalf of one process, and remembers each operation's cutoff."""

    def __init__(self) -> None:
        #: For each open transaction that has written calls, a time before its first write.
        self._writers: dict[str, datetime] = {}
        self._writers_seen_at = _LONG_AGO
        # For each operation, the time before which searches skip index entries. That time is set
        # back by two dispatch intervals, because a scheduled call is due for up to one interval
        # before a search can see it.
        self.cutoffs: dict[str, Cutoff] = defaultdict(
            lambda: Cutoff(margin=2 * conf.SEKALI_DISPATCH_INTERVAL)
        )

    def due(self, kinds: Iterable[str]) -> dict[str, Due]:
        """Return the first due call's position for each of ``kinds`` that has such a call.

        Calls that wait for their resource, or for a message of their own, don't count.
        """
        names = list(kinds)
        if any(self.cutoffs[name].is_needed for name in names):
            self._include_late_commits()
        elif not names or agenda.rules_out(_ANY_NEWS, {"kinds": names, "cutoffs": "{}"}):
            return {}
        times = {name: self.cutoffs[name].for_a_search() for name in names}
        parameters = {"kinds": array(times), "cutoffs": json.dumps(times, default=str)}
        found, visits = {}, 0
        for row in fetch_all(_FRONTS, parameters, indexed=True):
            name, cutoff = row["name"], self.cutoffs[row["name"]]
            if times[name] is None:
                cutoff.note_full_search(row["futile_visits"] - visits)
            visits = row["futile_visits"]
            if row["seq"] is None:
                cutoff.move_to(row["seen_at"])
            else:
                cutoff.include(row["due_at"])
                found[name] = Due((row["rank"], row["tenant"], row["seq"]), row["seen_at"])
        return found

    def _include_late_commits(self) -> None:
        """Move the cutoffs back to the start of each writing transaction that has just ended.

        That transaction's calls have been due since it wrote them, but were invisible until now.
        """
        (row,) = fetch_all(_WRITERS, {})
        before = self._writers
        self._writers = {id: before.get(id, self._writers_seen_at) for id in row["writers"]}
        self._writers_seen_at = row["seen_at"]
        if ended := [since for id, since in before.items() if id not in self._writers]:
            for cutoff in list(self.cutoffs.values()):
                cutoff.include(min(ended))
