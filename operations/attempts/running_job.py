"""An attempt as the project's own leases see it; see :class:`locks.leases.jobs.Job`."""

import hashlib
from typing import Any, Self

from locks.leases import jobs, marks
from locks.leases.errors import LeaseHeld
from locks.leases.lease import Lease
from operations.attempts import unseen_commits
from operations.attempts.argument_rows import Snapshot, contains_row
from operations.attempts.claim import Claim
from operations.errors import NotReady
from operations.observability.redaction import redact, redact_key
from sekali.conf import conf

#: Seconds that a call waits beyond the end of its old lease, since two clocks measure that wait.
MARGIN = 0.1


class RunningJob:
    """Is the current job inside a ``with`` block."""

    _snapshot: Snapshot | None = None

    def __init__(self, claim: Claim) -> None:
        self.claim = claim
        self.kept_leases = claim.kept_leases
        self.entered: set[object] = set()
        self.begun: set[object] = set()

    def __enter__(self) -> Self:
        self._token = jobs.current.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        jobs.current.reset(self._token)

    @property
    def function(self) -> object:
        return self.claim.function

    @property
    def is_in_own_transaction(self) -> bool:
        return self.claim.is_fenced

    @property
    def resource_lease(self) -> Lease | None:
        return self.claim.lease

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
                "it again. Share it through one @leased function, or use another key."
            )
        # The old lease is not taken away, because its worker may only have lost the database.
        if holder.startswith(self._call_prefix) and not holder.startswith(self.owner_prefix):
            why = f"An earlier attempt at this call still holds the lease on {key}."
            raise NotReady(remaining + MARGIN, why)

    def skip_or_wait(self, key: str, *, has_begun: bool) -> None:
        claim = self.claim
        has_run = any(item.prior_epoch is not None for item in claim.row.items)
        if has_begun or has_run or claim.kind.is_follow_up:  # which finishes another call's work
            why = f"Another owner holds the lease on {key}, and this call has begun its work."
            raise NotReady(conf.SEKALI_PARK_DELAY, why)
        claim.details["skipped"] = redact(redact_key(key))

    def invalidate_early(self) -> None:
        unseen_commits.invalidate_early(self.claim.kind, self.claim)

    def note_rows(self) -> None:
        if hasattr(self.claim.function, marks.ATTRIBUTE):
            self._snapshot = Snapshot(self.claim.payload)

    def with_fresh_rows(
        self, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        # ``refresh_from_db()`` would keep cached properties, and some fields refuse an assignment.
        stale: Any = self.claim.payload
        if self.claim.kind.task or not contains_row(stale):
            return args, kwargs
        fresh = self.claim.load_payload()
        if before := self._snapshot:
            self._snapshot = Snapshot(fresh)  # for another ``@leased`` below this one
            before.apply_changes_to(fresh)
        # Arguments are found by identity, since a decorator above ``@leased`` may have moved them.
        replacements = {id(stale): fresh}
        if isinstance(stale, dict):
            for name, value in stale.items():
                if name in fresh and contains_row(value):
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
