"""Quotas: how many calls of an operation one owner may have open, and start within 24 hours.

The settings give the default quota, and a row of ``OwnerQuota`` gives one user's. Without any quota
nothing is counted, and accepting a call costs no further statement.
"""

import time
from typing import NamedTuple

from operations.store.database import fetch_all, fetch_one, persistently
from sekali.conf import conf

#: A changed quota is in force in all processes after this many seconds.
FRESH = 10.0
#: Seconds that a client with too many open calls is told to wait. The value is fixed, because
#: nobody knows when the next call will end.
WAIT_FOR_END = 10


class Quota(NamedTuple):
    """One owner's limits for one operation. None means no limit."""

    most_open: int | None
    most_a_day: int | None


_known: dict[tuple[int, str], Quota] = {}
_known_until = 0.0

_OF_USERS = """
SELECT owner_id, kind, most_open, most_a_day FROM operations_ownerquota
WHERE most_open IS NOT NULL OR most_a_day IS NOT NULL
"""

#: Counts a call against the daily quota, and returns no row if that quota is used up. An owner's 24
#: hours begin with the first call. Either way, the row stays locked until the transaction ends.
_COUNT_OF_DAY = """
INSERT INTO operations_ownerquota AS quota (owner_id, kind, counted)
SELECT %(owner)s, %(kind)s, 1 WHERE coalesce(%(most_a_day)s::int, 1) > 0
ON CONFLICT (owner_id, kind) DO UPDATE SET
    counted = CASE WHEN quota.counted_since > statement_timestamp() - interval '1 day'
                   THEN quota.counted + 1 ELSE 1 END,
    counted_since = CASE WHEN quota.counted_since > statement_timestamp() - interval '1 day'
                         THEN quota.counted_since ELSE statement_timestamp() END
WHERE %(most_a_day)s::int IS NULL OR quota.counted < %(most_a_day)s::int
   OR quota.counted_since <= statement_timestamp() - interval '1 day'
RETURNING counted
"""
#: Tells whether the owner has reached ``most_open``, reading at most that many rows. This is a
#: separate statement so that it sees calls stored while ``_COUNT_OF_DAY`` waited for its lock.
_IS_FULL = """
SELECT count(*) >= %(most_open)s AS is_full FROM (
    SELECT FROM operations_operation
    WHERE owner_id = %(owner)s AND kind = %(kind)s AND state IN ('pending', 'running')
    LIMIT %(most_open)s
) AS open
"""
_WAIT = """
SELECT extract(epoch FROM counted_since + interval '1 day' - statement_timestamp())::int AS wait
FROM operations_ownerquota
WHERE owner_id = %(owner)s AND kind = %(kind)s AND counted >= %(most_a_day)s::int
"""


def quota_of(owner: int, kind: str) -> Quota | None:
    """Return an owner's quota, or None if there is none.

    Quotas are cached for ``FRESH`` seconds.
    """
    global _known, _known_until  # noqa: PLW0603
    if time.monotonic() >= _known_until:
        rows = persistently(lambda: fetch_all(_OF_USERS, {}))
        _known = {
            (row["owner_id"], row["kind"]): Quota(row["most_open"], row["most_a_day"])
            for row in rows
        }
        _known_until = time.monotonic() + FRESH
    most_open, most_a_day = _known.get((owner, kind), (None, None))
    quota = Quota(
        (conf.SEKALI_OWNER_OPEN or None) if most_open is None else most_open,
        (conf.SEKALI_OWNER_DAILY or None) if most_a_day is None else most_a_day,
    )
    return None if quota == (None, None) else quota


def forget() -> None:
    """Clear this process's cache of quotas."""
    global _known_until  # noqa: PLW0603
    _known_until = 0.0


def take(owner: int, kind: str, quota: Quota) -> int | None:
    """Count a new call against a quota, in the transaction that stores the call.

    Until that transaction ends, the owner's other requests for this operation wait here. They then
    see the new call, so simultaneous requests can't exceed the quota.

    :returns: None, or the seconds to wait if the quota is used up. The caller must then roll back
    """
    parameters = {"owner": owner, "kind": kind, **quota._asdict()}
    if fetch_one(_COUNT_OF_DAY, parameters) is None:
        row = fetch_one(_WAIT, parameters)
        return max(row["wait"], 1) if row else WAIT_FOR_END
    if quota.most_open is None:
        return None
    row = fetch_one(_IS_FULL, parameters)
    return WAIT_FOR_END if row and row["is_full"] else None
