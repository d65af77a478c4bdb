"""What a claim returns: the operation as it was at that moment."""

import time
import uuid
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any


@dataclass(kw_only=True, slots=True)
class ClaimedRow:
    """The row of an operation at the moment of its claim: all that an attempt needs.

    ``prior_epoch`` and ``prior_started_at`` are from before the claim. From ``queued_at`` on it
    waited only for a worker. ``counted`` are the rows that count this start against its rates.
    """

    id: uuid.UUID
    owner_id: int | None
    kind: str
    payload: dict[str, Any]
    payload_revision: int
    resource: str
    epoch: int
    prior_epoch: int | None
    attempts: int
    losses: int
    bugs: int
    effects_began: bool
    deferred_since: datetime | None
    precondition: dict[str, Any] | None
    request_id: str
    traceparent: str
    idempotency_key: str | None
    queued_at: datetime | None
    started_at: datetime
    prior_started_at: datetime | None
    created_at: datetime
    claimed_by: str
    validated: str | None
    scope: str
    priority: int
    cancel_requested: bool
    retry_base: int
    parent_step: int | None
    captured: dict[str, Any] | None = None
    unique_key: str | None = None
    counted: list[int] = field(default_factory=list)
    #: An operator limits how many of its kind run, or start.
    is_limited: bool = False
    received_at: float = field(default_factory=time.monotonic, compare=False)
    #: If this is the first item of a batch, the rest of it.
    others: Sequence["ClaimedRow"] = ()

    @property
    def items(self) -> list["ClaimedRow"]:
        """All operations that the claim is about."""
        return [self, *self.others]

    @property
    def age(self) -> timedelta:
        """The time since acceptance, without comparing the clocks of two hosts."""
        since_claim = timedelta(seconds=time.monotonic() - self.received_at)
        return self.started_at.astimezone(UTC) - self.created_at + since_claim
