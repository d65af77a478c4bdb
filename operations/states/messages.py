"""Which messages a statement asks its caller to publish."""

import uuid
from collections.abc import Iterable
from datetime import datetime
from typing import Any, NamedTuple


class Envelope(NamedTuple):
    """What a message says about its operation.

    ``sent_at`` is the time of this publish, if the row is marked with it. In a wake-up it is the
    last time at which a limit or a dependency held the kind. Either way, the history counts the
    wait for a worker from there.
    """

    id: uuid.UUID
    kind: str
    sent_at: datetime | None = None


def messages(rows: Iterable[dict[str, Any]]) -> list[Envelope]:
    """The messages of operations that a statement has marked as sent."""
    return [Envelope(row["id"], row["kind"], row["sent_at"]) for row in rows]
