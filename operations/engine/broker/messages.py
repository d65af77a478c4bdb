"""Builds a wake-up in Celery's task protocol 2. Its headers name an operation and one call."""

from datetime import UTC, datetime
from typing import Any, NamedTuple

from operations.formats.names import QUEUE_PREFIX, TASK_PREFIX

#: No worker decodes the body, so the project's serializers do not matter.
BODY = b"[[], {}, {}]"
#: The header that says when the message was sent, by the database's clock.
SENT_AT = "sent_at"
#: The header that names the sender's deployment.
SENDER = "deployment"


class Outgoing(NamedTuple):
    """A message to publish."""

    queue: str
    id: str
    kind: str
    sent_at: datetime | None = None
    sender: str = ""

    @property
    def headers(self) -> dict[str, Any]:
        return {
            "task": TASK_PREFIX + self.kind,
            "id": self.id,
            SENT_AT: sent_at_header(self.sent_at),
            SENDER: self.sender,
        }


def queue_name(queue: str) -> str:
    """Return the name that an operation's queue has in the broker."""
    return QUEUE_PREFIX + queue


def sent_at_header(sent_at: datetime | None) -> str:
    return sent_at.isoformat() if sent_at else ""


def sent_at_of(header: object) -> datetime | None:
    """Parse the value of a :data:`SENT_AT` header. Return None if it is not a valid time."""
    try:
        # Convert to UTC, since PostgreSQL does not accept every time in every time zone.
        return datetime.fromisoformat(str(header)).astimezone(UTC)
    except ValueError, OverflowError:
        return None
