"""Describes the messages that must be published after a statement has changed calls."""

import uuid
from collections.abc import Iterable
from datetime import datetime
from typing import Any, NamedTuple


class Envelope(NamedTuple):
    """The content of a message for one call.

    If the call's row is marked as sent, ``sent_at`` is the time of this publish. In a message that
    only wakes a worker, ``sent_at`` is when a limit or a dependency last held the operation back.
    Either way, the attempt's history counts the wait for a worker from that time.
    """

    id: uuid.UUID
    kind: str
    sent_at: datetime | None = None


def messages(rows: Iterable[dict[str, Any]]) -> list[Envelope]:
    """Return a message for each call that a statement has marked as sent."""
    return [Envelope(row["id"], row["kind"], row["sent_at"]) for row in rows]
