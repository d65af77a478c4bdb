"""Enters the forced release of a lease in the audit log."""

from django.db import transaction

from locks.leases.forced_release import ForcedRelease
from operations.store.controls import audit
from operations.store.database import deadline


def record(release: ForcedRelease) -> None:
    """Add the audit entry for a forced release.

    The write has a deadline, because an operator may release a Redis lease while PostgreSQL hangs.
    """
    name = f"command line: {release.by}" if release.from_command else release.by
    lease = release.lease
    with deadline.unless_busy(), transaction.atomic():
        audit.record(
            audit.Author(name, release.user_id),
            "lease.release",
            f"lease:{lease.key}"[:200],
            reason=release.reason,
            before={"owner": lease.owner, "host": lease.host, "pid": lease.pid},
        )
