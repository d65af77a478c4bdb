"""The ids that connect a request with its log lines and with the call that it creates."""

import re
import secrets
from typing import NamedTuple

from django.http import HttpRequest

_REQUEST_ID = re.compile(r"[A-Za-z0-9._:/+=@-]{1,128}")
_TRACEPARENT = re.compile(
    r"(?!ff)[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}"
)
_META = "sekali.request_ids"


class RequestIds(NamedTuple):
    """The request id and the trace context of one request.

    :param request_id: the client's ``X-Request-ID``, or a new one if that is missing or malformed
    :param traceparent: the client's ``traceparent`` (W3C Trace Context); empty if malformed
    """

    request_id: str
    traceparent: str


def ids_of(request: HttpRequest) -> RequestIds:
    """Return the request's ids, which are read once and then kept on the request."""
    ids: RequestIds | None = request.META.get(_META)
    if ids is None:
        ids = request.META[_META] = _read(request)
    return ids


def continue_trace(request: HttpRequest, traceparent: str) -> None:
    """Replace the client's ``traceparent``, so that the request's calls descend from our span."""
    request.META[_META] = ids_of(request)._replace(traceparent=traceparent)


def _read(request: HttpRequest) -> RequestIds:
    request_id = request.META.get("HTTP_X_REQUEST_ID", "")
    traceparent = request.META.get("HTTP_TRACEPARENT", "")
    return RequestIds(
        request_id if _REQUEST_ID.fullmatch(request_id) else secrets.token_hex(16),
        traceparent if _TRACEPARENT.fullmatch(traceparent) else "",
    )
