"""Finds the calls that hold leases, by the leases' owner tokens."""

from collections.abc import Sequence

from locks.leases.backends.interface import HeldLease
from locks.leases.holding_calls import HoldingCall
from operations.models import Operation
from operations.observability import logs
from operations.running.attempts.release import call_prefix
from operations.store.controls import kind_names
from operations.store.database import deadline, fetch_all
from operations.store.ending import stored_wait
from operations.store.shared_sql import RUNNING

log = logs.get_logger(__name__)

#: Seconds to wait for the database, which a list of leases doesn't otherwise need.
PATIENCE = 5

_CANDIDATES = f"""
SELECT id, kind FROM operations_operation WHERE {RUNNING}
UNION ALL
SELECT id, kind FROM operations_operation
WHERE {stored_wait.IS_INDEXED} AND deferred_for ->> 'code' = 'earlier_attempt'
"""


def calls_holding(leases: Sequence[HeldLease]) -> dict[str, HoldingCall]:
    """Return the call behind each owner token that has one."""
    try:
        with deadline.within(PATIENCE):
            rows = fetch_all(_CANDIDATES, {}, indexed=True)
    except Exception as error:  # noqa: BLE001  (the leases are then listed without their calls)
        log.warning("lease_holders_unknown", extra={"reason": str(error)})
        return {}
    # The token of a resource's lease begins with the call's id, and any other with a digest of it.
    by_start = {start: row for row in rows for start in (str(row["id"]), call_prefix(row["id"]))}
    lengths = set(map(len, by_start))
    return {
        lease.owner: HoldingCall(kind_names.label(row["kind"]), Operation(**row))
        for lease in leases
        for length in lengths
        if (row := by_start.get(lease.owner[:length]))
    }
