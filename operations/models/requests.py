"""The requests to ``@idempotent`` views, as operators see them."""

import re
from datetime import timedelta
from enum import StrEnum
from typing import ClassVar, Self
from uuid import UUID

from django.db.models import Q, QuerySet
from django.db.models.functions import Now
from django.utils import timezone

from operations.models.stored_response import StoredResponse
from sekali.pinned_model import PinnedManager, PinnedModel

#: A request that still has no response status after this time has an unknown outcome.
LONGEST_REQUEST = timedelta(minutes=15)
#: Selects the requests whose outcome is unknown, and which no operator has checked yet. The
#: condition on ``non_atomic`` lets PostgreSQL use a partial index.
IS_UNKNOWN = Q(non_atomic=True, checked_at__isnull=True) & (
    Q(status__gte=500) | Q(status__isnull=True, created_at__lte=Now() - LONGEST_REQUEST)
)
#: Matches the idempotency key that Sekali derives from the CSRF token if a form sends no key.
_DERIVED_KEY = re.compile("form-[0-9a-f]{32}")


class RequestState(StrEnum):
    SUCCEEDED = "succeeded"
    #: The view has redirected, which doesn't show whether it did the work or rejected the request.
    REDIRECT = "redirect"
    #: A form has got an HTML response, which may show a success or a list of errors.
    PAGE = "page"
    #: The view has responded with a 4xx, and its writes have committed.
    REJECTED = "rejected"
    #: The view is still running, or its process was killed, which leaves no trace.
    NO_STATUS = "no_status"
    UNKNOWN = "unknown"
    #: The outcome was unknown, and an operator has decided that the request must not run again.
    CHECKED = "checked"


class _WithoutContent(PinnedManager["Requests"]):
    def get_queryset(self) -> QuerySet[Requests]:
        return (
            super().get_queryset().defer("fingerprint", "headers", "body", "messages", "encrypted")
        )


class Requests(StoredResponse):
    """A stored request, loaded without the content of its response.

    The name is plural because the admin derives the page's URL from it.
    """

    objects: ClassVar[PinnedManager[Self]] = _WithoutContent()  # type: ignore[assignment]

    class Meta(PinnedModel.Meta):
        proxy = True
        default_permissions = ()
        permissions = (("settle_request", "Can free or check requests with an unknown outcome"),)
        verbose_name = "request"

    @property
    def state(self) -> RequestState:
        if self.is_page:
            return RequestState.PAGE
        if self.status is not None and self.status < 400:
            return RequestState.REDIRECT if self.status >= 300 else RequestState.SUCCEEDED
        if self.status is not None and self.status < 500:
            return RequestState.REJECTED
        if self.checked_at:
            return RequestState.CHECKED
        if self.status is None and timezone.now() - self.created_at < LONGEST_REQUEST:
            return RequestState.NO_STATUS
        return RequestState.UNKNOWN

    @property
    def has_response(self) -> bool:
        """Whether the view has ended without a server error, so no operator needs to decide."""
        return self.is_page or (self.status is not None and self.status < 500)

    @property
    def sent_key(self) -> str:
        """The idempotency key that the client sent, or "" if Sekali derived the key for a form."""
        return "" if self.is_form and _DERIVED_KEY.fullmatch(self.key) else self.key

    @property
    def line(self) -> str:
        """The method and path, such as "POST /orders/". A row may have neither."""
        return f"{self.method} {self.path}" if self.method else "(path not recorded)"

    @property
    def subject(self) -> str:
        """The name of this request in the audit log, as in "request:<public id>"."""
        return subject_of(self.public_id)


def subject_of(public_id: UUID) -> str:
    return f"request:{public_id}"
