"""Turns exceptions into problem responses (RFC 9457) in DRF's views."""

import math
from collections.abc import Mapping
from typing import Any

from django.core.exceptions import PermissionDenied, SuspiciousOperation
from django.db import InterfaceError, InternalError, OperationalError, connection
from django.http import Http404
from rest_framework import exceptions
from rest_framework.response import Response

from locks.cache import Overloaded
from locks.transactions import is_in_own_block
from operations.http import busy_responses
from operations.http.busy_responses import RETRY_AFTER_OUTAGE, RETRY_AFTER_OVERLOAD
from operations.http.problem import MEDIA_TYPE, ApiProblem, describe
from operations.observability import logs
from operations.store.database import DatabaseUnavailable, is_read_only
from operations.store.ending.operation_errors import Problem

log = logs.get_logger(__name__)

MALFORMED = (400, "malformed_request", "Check the URL and the headers, such as Host.")
FORBIDDEN = (403, "forbidden", "Your account does not have permission for this request.")
NOT_FOUND = (404, "not_found", "There is nothing at this URL.")
BUG = (
    500,
    "internal_error",
    "The error has been logged. Include the request_id when you report it.",
)


def exception_handler(error: Exception, context: Mapping[str, Any]) -> Response:
    """Return a problem response for any exception that a view raises."""
    has_own_problem = isinstance(error, DatabaseUnavailable | Overloaded)
    if not has_own_problem and busy_responses.is_for_middleware(error):
        if is_in_own_block(connection):
            raise error  # the middleware responds after the rollback
        request = getattr(context["request"], "_request", context["request"])
        error = busy_responses.problem_for(request, error) or error
    problem, headers = _problem_of(error)
    return Response(problem, status=problem["status"], headers=headers, content_type=MEDIA_TYPE)


def _problem_of(error: Exception) -> tuple[Problem, dict[str, str]]:
    match error:
        case ApiProblem():
            return error.problem, error.headers
        case exceptions.APIException():
            return _of_framework(error)
        case Http404():
            return describe(*NOT_FOUND), {}
        case PermissionDenied():
            return describe(*FORBIDDEN), {}
        case SuspiciousOperation():
            return describe(*MALFORMED), {}
        case OperationalError() | InterfaceError():
            return of_outage(error)
        case InternalError() if is_read_only(error):
            return of_outage(error)
        case Overloaded():
            return _unavailable("The server is busy.", RETRY_AFTER_OVERLOAD)
        case _:
            log.error("view_failed", exc_info=error, extra={"error_type": type(error).__name__})
            return describe(*BUG), {}


def _of_framework(error: exceptions.APIException) -> tuple[Problem, dict[str, str]]:
    headers: dict[str, str] = {}
    if header := getattr(error, "auth_header", None):
        headers["WWW-Authenticate"] = header
    detail = str(error.detail) if isinstance(error.detail, str) else ""
    match error:
        case exceptions.ValidationError():
            problem = describe(
                400,
                "invalid_request",
                "Fix the problems listed in 'errors' and send the request again.",
                errors=_field_errors(error.detail),
            )
        case exceptions.ParseError():
            problem = describe(400, "malformed_body", detail)
        case exceptions.NotAuthenticated() | exceptions.AuthenticationFailed():
            problem = describe(error.status_code, "unauthenticated", detail)
        case exceptions.PermissionDenied():
            problem = describe(403, "forbidden", detail)
        case exceptions.NotFound():
            problem = describe(404, "not_found", detail)
        case exceptions.MethodNotAllowed():
            problem = describe(405, "method_not_allowed", detail)
        case exceptions.UnsupportedMediaType():
            problem = describe(
                415, "unsupported_media_type", "Send application/json in UTF-8, not compressed."
            )
        case exceptions.Throttled():
            wait = max(1, math.ceil(getattr(error, "wait", None) or 1))
            headers["Retry-After"] = str(wait)
            problem = describe(429, "rate_limited", f"Send the request again in {wait} s.")
        case _:
            name = error.default_code
            problem = describe(error.status_code, name, detail, title=name.replace("_", " "))
    return problem, headers


def _field_errors(detail: Any) -> Any:
    return detail if isinstance(detail, dict) else {"non_field_errors": detail}


def of_outage(error: Exception) -> tuple[Problem, dict[str, str]]:
    log.warning("database_unavailable", extra={"reason": str(error)})
    if not connection.in_atomic_block:
        # Close the connection, so that this thread's next request gets a new one.
        connection.close()
    return _unavailable("The database does not respond.", RETRY_AFTER_OUTAGE)


def _unavailable(why: str, wait: int) -> tuple[Problem, dict[str, str]]:
    detail = f"{why} Send the same request again in {wait} s."
    return describe(503, "unavailable", detail), {"Retry-After": str(wait)}
