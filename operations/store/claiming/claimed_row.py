"""The data that a worker gets when it claims a call."""

import time
import uuid
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any

from operations.errors import Wait


@dataclass(kw_only=True, slots=True)
class ClaimedRow:
    """A call's row at the moment of its claim, with all that an attempt needs.

    ``prior_epoch`` and ``prior_started_at`` are the values from before the claim. From
    ``queued_at`` on, the call waited only for a worker. ``counted`` has the ids of the
    ``RateStart`` rows that count this start against the call's rates.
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
    deferred_why: str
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
    client: str | None = ""
    counted: list[int] = field(default_factory=list)
    #: True if an operator has set a rate or ``max_running`` for the call's task or operation.
    is_limited: bool = False
    #: What the call was deferred for just before this claim. A later statement reads it.
    last_wait: Wait | None = None
    #: What has undone each attempt since the last step or replay; see ``attempts.repeats``.
    undone_by: Sequence[str] = ()
    received_at: float = field(default_factory=time.monotonic, compare=False)
    #: The other calls of the batch, if this call is the first of a batch.
    others: Sequence[ClaimedRow] = ()

    @property
    def items(self) -> list[ClaimedRow]:
        """All calls that were claimed together: this call, and any others of its batch."""
        return [self, *self.others]

    @property
    def age(self) -> timedelta:
        """The time since the call was stored, computed without comparing two hosts' clocks."""
        since_claim = timedelta(seconds=time.monotonic() - self.received_at)
        return self.started_at.astimezone(UTC) - self.created_at + since_claim
