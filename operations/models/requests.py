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

#: A request that has had no status for so long has an unknown outcome.
LONGEST_REQUEST = timedelta(minutes=15)
#: The unknown outcomes that nobody has checked. ``non_atomic`` lets a partial index find them.
IS_UNKNOWN = Q(non_atomic=True, checked_at__isnull=True) & (
    Q(status__gte=500) | Q(status__isnull=True, created_at__lte=Now() - LONGEST_REQUEST)
)
#: The key of a form that has sent none, which is derived from its CSRF token.
_DERIVED_KEY = re.compile("form-[0-9a-f]{32}")


class RequestState(StrEnum):
    SUCCEEDED = "succeeded"
    #: Its view has ended, which doesn't show whether it has done the work or refused it.
    REDIRECT = "redirect"
    #: A form has ended with a page, which may be a success or a list of errors.
    PAGE = "page"
    #: It is running, or it was killed, which leaves no trace.
    NO_STATUS = "no_status"
    UNKNOWN = "unknown"
    #: Its outcome was unknown, and an operator has decided that it must not run again.
    CHECKED = "checked"


class _WithoutContent(PinnedManager["Requests"]):
    def get_queryset(self) -> QuerySet["Requests"]:
        return (
            super().get_queryset().defer("fingerprint", "headers", "body", "messages", "encrypted")
        )


class Requests(StoredResponse):
    """A request without its response. The plural gives the admin's page its address."""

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
        if self.status is not None and self.status < 500:
            return RequestState.REDIRECT if 300 <= self.status < 400 else RequestState.SUCCEEDED
        if self.checked_at:
            return RequestState.CHECKED
        if self.status is None and timezone.now() - self.created_at < LONGEST_REQUEST:
            return RequestState.NO_STATUS
        return RequestState.UNKNOWN

    @property
    def has_response(self) -> bool:
        """Whether its view has ended without a server error, so that nothing is left to decide."""
        return self.state in (RequestState.SUCCEEDED, RequestState.REDIRECT, RequestState.PAGE)

    @property
    def sent_key(self) -> str:
        """The key that its client knows. Empty for a form without one in its ``field``."""
        return "" if self.is_form and _DERIVED_KEY.fullmatch(self.key) else self.key

    @property
    def line(self) -> str:
        """The method and the path. Release 0.10.0 has stored neither."""
        return f"{self.method} {self.path}" if self.method else "(path not recorded)"

    @property
    def subject(self) -> str:
        """Its name in the audit log."""
        return subject_of(self.public_id)


def subject_of(public_id: UUID) -> str:
    return f"request:{public_id}"
