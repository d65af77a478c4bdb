"""Describes the stored requests to ``@idempotent`` views that have a given idempotency key."""

from collections.abc import Iterable
from uuid import UUID

from operations.models.requests import Requests, RequestState
from operations.observability.durations import local

#: The most requests that are described. Different users and scopes may use the same key.
NAMED = 5
_OUTCOMES = {
    RequestState.UNKNOWN: " Its outcome is unknown.",
    RequestState.CHECKED: " Its outcome was unknown, and an operator has checked it.",
}


def known_requests(key: str, without: Iterable[UUID] = ()) -> list[str]:
    """Return a sentence for each request with this key, the newest first.

    :param without: the ids of requests to leave out
    """
    rows = Requests.objects.filter(key=key).exclude(pk__in=without).order_by("-created_at")
    found = list(rows[: NAMED + 1])
    older = ["Older requests had this key too."] if found[NAMED:] else []
    return [_sentence(row) for row in found[:NAMED]] + older


def outcome_of(row: Requests) -> str:
    """Return how a request has ended, as the end of a sentence, such as "got status 201"."""
    ending = "is running or was lost" if row.status is None else f"got status {row.status}"
    return f"{ending}.{_OUTCOMES.get(row.state, '')}"


def _sentence(row: Requests) -> str:
    sender = f" from user {row.owner}" if row.owner else ""
    return (
        f"A request with this key is known: it arrived{sender} at "
        f"{local(row.created_at):%Y-%m-%d %H:%M:%S %Z}, and {outcome_of(row)}"
        + (" No call is recorded for it." if row.status and not row.calls else "")
    )
