"""What is known about the requests to ``@idempotent`` views that had a key."""

from datetime import datetime
from uuid import UUID

from operations.models import StoredResponse
from operations.observability.durations import local

#: Different users and scopes may use the same key. So many of their requests are named.
NAMED = 5


def known_requests(key: str) -> list[str]:
    """Return a sentence for each request with this key, the newest first."""
    rows = StoredResponse.objects.filter(key=key).order_by("-created_at")
    found = list(rows.values_list("created_at", "owner", "status", "calls")[: NAMED + 1])
    older = ["Older requests had this key too."] if found[NAMED:] else []
    return [_sentence(*row) for row in found[:NAMED]] + older


def _sentence(at: datetime, owner: str, status: int | None, calls: list[UUID] | None) -> str:
    sender = f" from user {owner}" if owner else ""
    ending = "is running or was lost" if status is None else f"got status {status}"
    return (
        f"A request with this key is known: it arrived{sender} at "
        f"{local(at):%Y-%m-%d %H:%M:%S %Z}, and {ending}."
        + (" No call is recorded for it." if status and not calls else "")
    )
