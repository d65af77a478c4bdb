"""Builds an operation's message in Celery's task protocol 2. Its only argument is the call's id."""

from datetime import UTC, datetime
from typing import Any, NamedTuple

#: The header that says when the message was sent, by the database's clock.
SENT_AT = "sent_at"


class Outgoing(NamedTuple):
    """A message to publish."""

    queue: str
    id: str
    kind: str
    sent_at: datetime | None = None
    request_id: str = ""

    @property
    def headers(self) -> dict[str, Any]:
        return {
            "lang": "py",
            "task": self.kind,
            "id": self.id,
            "argsrepr": repr([self.id]),
            "request_id": self.request_id,
            SENT_AT: sent_at_header(self.sent_at),
        }

    @property
    def body(self) -> bytes:
        return b'[["%s"], {}, {}]' % self.id.encode()


def sent_at_header(sent_at: datetime | None) -> str:
    return sent_at.isoformat() if sent_at else ""


def sent_at_of(header: object) -> datetime | None:
    """Parse the value of a :data:`SENT_AT` header. Return None if it is not a valid time."""
    try:
        # Convert to UTC, since PostgreSQL does not accept every time in every time zone.
        return datetime.fromisoformat(str(header)).astimezone(UTC)
    except (ValueError, OverflowError):
        return None
