"""Problem objects (RFC 9457), the format of every API error. A ``type`` stays stable."""

import json
from collections.abc import Mapping
from typing import Any

from django.http import HttpResponse
from django.utils.html import format_html
from django.utils.safestring import SafeString
from rest_framework.exceptions import APIException

from operations.observability import logs
from operations.store.ending.operation_errors import Problem, type_of

MEDIA_TYPE = "application/problem+json"
_PAGE = (
    '<!DOCTYPE html><html lang="en"><meta name="viewport" content="width=device-width">'
    "<title>{0}</title><h1>{0}</h1><p>{1}</p></html>"
)

#: The types of the API's own problems, and their titles.
TITLES = {
    "malformed_request": "The request is malformed",
    "malformed_body": "The body cannot be read",
    "invalid_request": "The request is not valid",
    "incomplete_body": "The body did not arrive in time",
    "idempotency_key_missing": "Idempotency-Key is missing",
    "idempotency_key_invalid": "Idempotency-Key is not valid",
    "idempotency_key_reused": "Idempotency-Key is already used",
    "request_in_progress": "The first request has not ended",
    "outcome_unknown": "The outcome of the first request is unknown",
    "response_not_stored": "The first response cannot be repeated",
    "unauthenticated": "Authentication is required",
    "forbidden": "Not allowed",
    "not_found": "Not found",
    "method_not_allowed": "Method not allowed",
    "resource_busy": "Busy with other work",
    "not_cancellable": "Too late to cancel",
    "precondition_failed": "The version has changed",
    "amount_too_large": "The amount is too large",
    "body_too_large": "The body is too large",
    "unsupported_media_type": "The body must be JSON",
    "rate_limited": "Too many requests",
    "quota_used_up": "Too many operations",
    "headers_too_large": "The headers are too large",
    "not_accepting": "New operations are not accepted",
    "internal_error": "Internal error",
    "unavailable": "Temporarily unavailable",
}


class ApiProblem(APIException):
    """Raise this in a view to respond with a problem.

    :param name: one of the REST API's error names, or another stable name with a ``title``
    :param detail: what is wrong and what the client can do, in one or two sentences
    :param headers: added to the response
    :param extra: more fields of the problem object
    """

    def __init__(
        self,
        status: int,
        name: str,
        detail: str,
        *,
        title: str = "",
        headers: Mapping[str, str] | None = None,
        **extra: Any,
    ) -> None:
        super().__init__(detail, name)
        self.status_code = status
        # Put the name in ``default_code``, which many exception handlers report, unless a subclass
        # has set its own.
        if self.default_code == APIException.default_code:
            self.default_code = name
        self.problem = describe(status, name, detail, title=title, **extra)
        self.headers = dict(headers or {})


def describe(status: int, name: str, detail: str, *, title: str = "", **extra: Any) -> Problem:
    """Make a problem object, with the id of the current request if there is one."""
    problem = {
        "type": type_of(name),
        "title": title or TITLES[name],
        "status": status,
        "detail": detail,
    }
    if request_id := logs.current("request_id"):
        problem["request_id"] = request_id
    return problem | extra


def response(problem: Problem, headers: Mapping[str, str] | None = None) -> HttpResponse:
    """Return a plain ``HttpResponse`` with the problem, for use outside DRF's views."""
    return HttpResponse(
        json.dumps(problem),
        status=problem["status"],
        content_type=MEDIA_TYPE,
        headers={"Cache-Control": "no-store", "Vary": "Authorization", **(headers or {})},
    )


def page(title: str, text: str) -> SafeString:
    """Return a short HTML page that explains a problem to a browser's user."""
    return format_html(_PAGE, title, text)
