"""Gives each request an id, a log line, a tracing span and metrics.

Sekali's API views do this themselves. The optional middleware extends it to all other views.
"""

import logging
import time
from collections.abc import Callable

from django.http import HttpRequest
from django.http.response import HttpResponseBase
from django.utils.functional import SimpleLazyObject
from rest_framework.request import Request

from locks.cache import budget
from operations.http import request_counts
from operations.http.client_address import client_address
from operations.http.request_ids import continue_trace, ids_of
from operations.observability import logs, traces

log = logs.get_logger(__name__)

Handler = Callable[[HttpRequest], HttpResponseBase]

_LOG_FIELDS = "sekali.log_fields"


def add_log_fields(request: HttpRequest | Request, **fields: object) -> None:
    """Add fields to the log line that the request will get."""
    request.META.get(_LOG_FIELDS, {}).update(fields)


def observe(request: HttpRequest, get_response: Handler) -> HttpResponseBase:
    """Call ``get_response``, and record the request in the log, the trace and the metrics.

    The request's id is added to every log line and to the response. A nested call records nothing.
    """
    if _LOG_FIELDS in request.META:
        return get_response(request)
    fields = request.META[_LOG_FIELDS] = {}
    started = time.perf_counter()
    request_id, traceparent = ids_of(request)
    with (
        traces.recorded(traces.Span("request", "request", traceparent)) as span,
        logs.context(request_id=request_id, trace_id=traces.trace_id(span.traceparent)),
        budget.one_request(),
    ):
        if span.traceparent != traceparent:
            continue_trace(request, span.traceparent)
        response = get_response(request)
        response.headers["X-Request-ID"] = request_id
        # Record the URL pattern rather than the path, which may contain personal data.
        route = request.resolver_match.route if request.resolver_match else ""
        method, status = request.method or "", response.status_code
        seconds = time.perf_counter() - started
        request_counts.count(method, route, status, seconds, replayed=fields.get("replayed"))
        line = {"method": method, "route": route, "status": status, "ms": round(seconds * 1000, 1)}
        span.name = f"{method} {route}"
        span.fields = {**logs.current_fields(), **line, **fields}
        span.error = str(status) if status >= 500 else ""
        if log.isEnabledFor(logging.INFO):
            # Put the client's address and user only in the log, since traces go to other services.
            who = {"client": client_address(request), **_user_of(request, status)}
            log.info("request_finished", extra={**who, **line, **fields})
    return response


def _user_of(request: HttpRequest, status: int) -> dict[str, object]:
    """Return ``{"user": pk}`` for the log, or an empty dictionary.

    A lazy user is left out after a 5xx response, or if the view never read the session, so that
    logging doesn't load the session.
    """
    user = getattr(request, "user", None)
    has_session = status < 500 and getattr(getattr(request, "session", None), "accessed", False)
    if isinstance(user, SimpleLazyObject) and not has_session:
        return {}
    return {} if (pk := getattr(user, "pk", None)) is None else {"user": pk}


class RequestLogMiddleware:
    """Gives the project's own views a request id, a log line and metrics, too."""

    def __init__(self, get_response: Handler) -> None:
        self.get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        return observe(request, self.get_response)
