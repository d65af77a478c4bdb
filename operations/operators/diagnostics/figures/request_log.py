"""Loads the users and calls of stored requests to ``@idempotent`` views."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from django.db.models import QuerySet

from operations.models import Operation
from operations.models.requests import Requests
from operations.operators import listed_calls
from operations.operators.controls.users import names_of

#: Explains an empty search: a request's row is invisible until its transaction commits.
STILL_RUNNING = (
    "A request that is still running in its transaction can't be seen yet, not even by its "
    "idempotency key."
)
NOT_FOUND = (
    f"{STILL_RUNNING} A request also leaves no entry if it had no key, was refused with a 4xx or "
    "was rolled back. If the log has form_not_protected for a form, its view may have run "
    "without an entry."
)


@dataclass(frozen=True)
class Entry:
    """A stored request, with its user's name and its calls.

    :param username: empty if the request had no user, or if that user has no row
    :param calls: the request's calls that are still stored, the oldest first
    """

    request: Requests
    username: str
    calls: list[Operation]

    @property
    def sender(self) -> str:
        """Return who has sent the request, or "" for an anonymous client."""
        owner = self.request.owner
        return self.request.caller or self.username or (f"user {owner}" if owner else "")

    @property
    def absent_calls(self) -> int:
        """Return how many of the request's calls were rolled back, merged or pruned."""
        return len(self.request.calls or ()) - len(self.calls)


def entries(requests: Iterable[Requests], calls: QuerySet[Any] | None = None) -> list[Entry]:
    """Return an entry for each request, with one query for the users and one for the calls.

    :param calls: the table of calls, with the columns that are needed
    """
    requests = list(requests)
    names = names_of({request.owner for request in requests if not request.caller})
    ids = {id for request in requests for id in request.calls or ()}
    rows = (Operation.objects.all() if calls is None else calls).filter(pk__in=ids)
    stored = {call.pk: call for call in (listed_calls.each(rows) if calls is None else rows)}
    return [
        Entry(
            request,
            "" if request.caller else names.get(request.owner, ""),
            [stored[id] for id in sorted(request.calls or ()) if id in stored],
        )
        for request in requests
    ]
