"""Gives an errback the same idempotency key, whichever process sends it.

A child sends the errbacks of a task that has raised. If that worker is lost before it has stored
the failure, the dispatcher sends them again.
"""

import uuid
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from operations.celery.calls.canvas_position import Origin


def may_follow(request: dict[str, Any]) -> bool:
    """Return whether a failure of this request runs an errback, or fails a chord."""
    links = [link.get("options", {}) for link in request.get("chain") or ()]
    return bool(request.get("errbacks") or any(each.get("chord") for each in (request, *links)))


def keys_of(call_id: uuid.UUID, replays: int, retries: int | None) -> str:
    """Return the start of the keys of a call's errbacks. Those of its links start with its id."""
    return str(uuid.uuid5(call_id, f"failure {replays} {retries or 0}"))


def next_key(keys: str, kind: str, counts: Counter[str]) -> str:
    """Count another errback of the task ``kind``, and return its key."""
    counts[keys + kind] += 1
    return f"{keys}:{counts[keys + kind]:012x}"


@dataclass(kw_only=True)
class Failure(Origin):
    """A process that reports the end of a call which it is not running."""

    call_id: uuid.UUID
    task_id: str
    retries: int | None
    #: None if the database is down. The worker that stores an errback then reads this number, and
    #: the call's context, from the call's row.
    replays: int | None
    _errbacks: Counter[str] = field(default_factory=Counter)

    def key_of(self, call: Any) -> str | None:
        if call.options.get("parent_id") != self.task_id:  # a receiver or inline errback calls it
            return None if self.replays is None else super().key_of(call)
        keys = keys_of(self.call_id, self.replays or 0, self.retries)
        return next_key(keys, call.kind.name, self._errbacks)
