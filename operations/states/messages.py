"""Which messages a statement asks its caller to publish."""

import uuid
from collections.abc import Iterable
from datetime import datetime
from typing import Any, NamedTuple


class Envelope(NamedTuple):
    """What a message says about its operation.

    ``sent_at`` is the time of this publish. The claim stores it, so that the history tells which
    message has arrived when an operation has had several.
    """

    id: uuid.UUID
    kind: str
    sent_at: datetime | None = None


def messages(rows: Iterable[dict[str, Any]]) -> list[Envelope]:
    """The messages of operations that a statement has marked as sent."""
    return [Envelope(row["id"], row["kind"], row["sent_at"]) for row in rows]
