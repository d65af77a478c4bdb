"""Which kinds have due work, and where their lines begin. The dispatcher asks in each round."""

import json
from collections import defaultdict
from collections.abc import Iterable
from datetime import UTC, datetime

from operations.database import array, fetch_all
from operations.states.horizon import FUTILE_VISITS, Horizon
from operations.states.next_up import LANE
from operations.states.outbox import Due
from operations.states.shared_sql import IS_DUE
from sekali.conf import conf

#: ``futile_visits`` is a running total. The condition of the join has ``before`` read first.
_FRONTS = f"""
SELECT name, first.*, statement_timestamp() AS seen_at, {FUTILE_VISITS} - before AS futile_visits
FROM (SELECT {FUTILE_VISITS} AS before) AS counted CROSS JOIN unnest(%(kinds)s::text[]) AS name
LEFT JOIN LATERAL (
    SELECT priority * -1 AS rank, {LANE} AS lane, seq, due_at FROM operations_operation
    WHERE kind = name AND NOT parked AND {IS_DUE}
      AND due_at >= COALESCE(%(horizons)s::jsonb ->> name, '-infinity')::timestamptz
    ORDER BY rank, lane, seq LIMIT 1
) AS first ON before IS NOT NULL
"""
#: The open transactions that have written operations. Any role may read this view.
_WRITERS = """
SELECT statement_timestamp() AS seen_at, ARRAY(
    SELECT virtualtransaction FROM pg_locks
    WHERE relation = 'operations_operation'::regclass AND mode = 'RowExclusiveLock'
      AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
) AS writers
"""
_LONG_AGO = datetime.min.replace(tzinfo=UTC)


class Fronts:
    """Finds the first due operation of each kind, and remembers where the next search may begin."""

    def __init__(self) -> None:
        #: For each open transaction that has written operations, a time before its first write.
        self._writers: dict[str, datetime] = {}
        self._writers_seen_at = _LONG_AGO
        # A scheduled operation is due for up to a round before it is put in line.
        self.horizons: dict[str, Horizon] = defaultdict(
            lambda: Horizon(margin=2 * conf.SEKALI_DISPATCH_INTERVAL)
        )

    def due(self, kinds: Iterable[str]) -> dict[str, Due]:
        """Those with operations that are due, and neither parked nor left to a message."""
        names = list(kinds)
        if any(self.horizons[name].is_needed for name in names):
            self._include_late_commits()
        times = {name: self.horizons[name].for_a_search() for name in names}
        parameters = {"kinds": array(times), "horizons": json.dumps(times, default=str)}
        found, visits = {}, 0
        for row in fetch_all(_FRONTS, parameters, indexed=True):
            name, horizon = row["name"], self.horizons[row["name"]]
            if times[name] is None:
                horizon.note_full_search(row["futile_visits"] - visits)
            visits = row["futile_visits"]
            if row["seq"] is None:
                horizon.move_to(row["seen_at"])
            else:
                horizon.include(row["due_at"])
                found[name] = Due((row["rank"], row["lane"], row["seq"]), row["seen_at"])
        return found

    def _include_late_commits(self) -> None:
        """Search again from the start of each transaction that has ended since the last search.

        Its operations have been due since it wrote them, but nobody could see them until now.
        """
        (row,) = fetch_all(_WRITERS, {})
        before = self._writers
        self._writers = {id: before.get(id, self._writers_seen_at) for id in row["writers"]}
        self._writers_seen_at = row["seen_at"]
        if ended := [since for id, since in before.items() if id not in self._writers]:
            for horizon in list(self.horizons.values()):
                horizon.include(min(ended))
