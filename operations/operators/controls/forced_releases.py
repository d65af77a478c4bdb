"""Enters the forced release of a lease in the audit log."""

from typing import Any

from django.db import transaction

from locks.leases.backends.interface import HeldLease
from operations.store.controls import audit
from operations.store.database import deadline


def record(lease: HeldLease, name: str, user_id: Any, reason: str) -> None:
    """Add the audit entry for a forced release.

    The write has a deadline, because an operator may release a Redis lease while PostgreSQL hangs.
    """
    with deadline.unless_busy(), transaction.atomic():
        audit.record(
            audit.Author(name, user_id),
            "lease.release",
            f"lease:{lease.key}"[:200],
            reason=reason,
            before={"owner": lease.owner, "host": lease.host, "pid": lease.pid},
        )
