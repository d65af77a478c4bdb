"""Release of a lease by an operator, against its holder."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from locks.leases.backends.interface import Backend, HeldLease, Release
from locks.leases.errors import LeaseError
from sekali import lazy
from sekali.reporting import GuardedLogger

log = GuardedLogger(__name__)
backend_for = lazy.function("locks.leases.backends.selection:backend_for")

#: Returns why a lease must not be released by force, or None if it knows no reason.
Guard = Callable[[HeldLease], str | None]


@dataclass(frozen=True)
class ForcedRelease:
    """A release that has happened. The other fields are the arguments of :func:`force_release`."""

    lease: HeldLease
    by: str
    reason: str
    user_id: Any
    from_command: bool


_guards: list[Guard] = []
_recorders: list[Callable[[ForcedRelease], None]] = []


class LeaseInUse(LeaseError):
    """A forced release was refused, because the work that the lease protects is running."""


def register_guard(guard: Guard) -> Guard:
    """Ask ``guard`` before every forced release. Can be used as a decorator."""
    if guard not in _guards:
        _guards.append(guard)
    return guard


def register_recorder(record: Callable[[ForcedRelease], None]) -> None:
    """Call ``record`` after every forced release. The audit log is in an app above this one."""
    if record not in _recorders:
        _recorders.append(record)


def objection_to_release(lease: HeldLease) -> str | None:
    """The reason of the first guard that refuses a forced release, or None."""
    return next((reason for guard in _guards if (reason := guard(lease))), None)


def force_release(
    key: str,
    *,
    by: str,
    reason: str,
    owner: str | None = None,
    backend: Backend | str | None = None,
    user_id: Any = None,
    from_command: bool = False,
) -> HeldLease | None:
    """Release a lease against its holder. Only the holder that the guards have seen can lose it.

    :param by: who releases it, for the log
    :param reason: why, for the log
    :param owner: release it only if this owner holds it; None: whoever does
    :param user_id: the primary key of the user whom ``by`` names, for the audit log
    :param from_command: ``by`` is a login on this machine, and not a user of the project
    :returns: the released lease; None: nobody holds it, or the holder has changed meanwhile
    :raises LeaseInUse: a guard refuses
    :raises ValueError: the reason is empty
    :raises LeaseUnavailable: the store does not answer
    """
    if not reason.strip():
        raise ValueError("A forced release needs a reason.")
    store: Backend = backend_for(backend)
    lease = next((lease for lease in store.held() if lease.key == key), None)
    if lease is None or owner not in (None, lease.owner):
        return None
    event = {"resource": key, "owner": lease.owner, "by": by, "reason": reason}
    if objection := objection_to_release(lease):
        log.warning("forced_release_refused", extra={**event, "objection": objection})
        raise LeaseInUse(objection)
    if store.release(key, lease.owner) is not Release.DONE:
        return None
    log.warning(
        "lease_released_by_force",
        extra={**event, "host": lease.host, "pid": lease.pid, "age": round(lease.age)},
    )
    for record in _recorders:
        try:
            record(ForcedRelease(lease, by, reason, user_id, from_command))
        except Exception as error:  # noqa: BLE001  (the release can't be undone)
            log.error("forced_release_not_audited", extra={**event, "error": str(error)})
    return lease
