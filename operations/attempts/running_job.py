"""An attempt as the project's own leases see it; see :class:`locks.leases.jobs.Job`."""

import hashlib
from collections.abc import Mapping
from typing import Any

from django.db.models import Model

from locks.leases import jobs
from locks.leases.errors import LeaseHeld
from operations.attempts.claim import Claim
from operations.errors import NotReady
from operations.kinds import records

#: Seconds that a call waits beyond the end of its old lease, since two clocks measure that wait.
MARGIN = 0.1


class RunningJob:
    """Is the current job inside a ``with`` block."""

    def __init__(self, claim: Claim) -> None:
        self.claim = claim
        self.kept_leases = claim.kept_leases
        self.entered: set[object] = set()

    def __enter__(self) -> None:
        self._token = jobs.current.set(self)

    def __exit__(self, *_: object) -> None:
        jobs.current.reset(self._token)

    @property
    def function(self) -> object:
        return self.claim.function

    @property
    def is_in_own_transaction(self) -> bool:
        return self.claim.is_fenced

    @property
    def owner_prefix(self) -> str:
        return f"{self._call_prefix}{self.claim.epoch % 16**6:06x}"

    @property
    def _call_prefix(self) -> str:
        return hashlib.sha256(self.claim.id.bytes).hexdigest()[:12]

    def wait_if_own(self, key: str, holder: str, remaining: float) -> None:
        resource_lease = self.claim.lease
        if resource_lease is not None and holder == resource_lease.owner:
            raise LeaseHeld(
                f"This call already holds the lease on {key!r} as its resource, and cannot take "
                "it again. Remove the job's own lease, or give that lease another key."
            )
        # The old lease is not taken away, because its worker may only have lost the database.
        if holder.startswith(self._call_prefix) and not holder.startswith(self.owner_prefix):
            why = f"An earlier attempt at this call still holds the lease on {key}."
            raise NotReady(remaining + MARGIN, why)

    def with_fresh_rows(
        self, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        # ``refresh_from_db()`` would keep cached properties, and some fields refuse an assignment.
        stale: Any = self.claim.payload
        if self.claim.kind.task or not _contains_row(stale):
            return args, kwargs
        fresh = self.claim.load_payload()
        # Arguments are found by identity, since a decorator above ``@leased`` may have moved them.
        replacements = {id(stale): fresh}
        if isinstance(stale, dict):
            for name, value in stale.items():
                if name in fresh and _contains_row(value):
                    replacements[id(value)] = fresh[name]
                else:
                    fresh[name] = value
            for removed in fresh.keys() - stale.keys():
                del fresh[removed]
        self.claim.payload = fresh
        return (
            tuple(replacements.get(id(value), value) for value in args),
            {name: replacements.get(id(value), value) for name, value in kwargs.items()},
        )


def _contains_row(value: Any) -> bool:
    if isinstance(value, Model):
        return True
    if isinstance(value, Mapping):
        return any(map(_contains_row, value.items()))
    if isinstance(value, list | tuple | set | frozenset):
        return any(map(_contains_row, value))
    return records.is_record(type(value)) and _contains_row(records.attributes_of(value))
