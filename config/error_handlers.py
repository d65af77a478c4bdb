"""Django's error handlers: problem responses for the API, and the usual pages for the admin."""

import sys

from django.db import InterfaceError, OperationalError
from django.http import HttpRequest
from django.http.response import HttpResponseBase
from django.views import defaults

from operations.http.addresses import is_admin
from operations.http.error_handlers import BUG, FORBIDDEN, MALFORMED, NOT_FOUND, of_outage
from operations.http.problem import describe, response


def handler400(request: HttpRequest, exception: Exception) -> HttpResponseBase:
    if is_admin(request):
        return defaults.bad_request(request, exception)
    return response(describe(*MALFORMED))


def handler403(request: HttpRequest, exception: Exception) -> HttpResponseBase:
    if is_admin(request):
        return defaults.permission_denied(request, exception)
    return response(describe(*FORBIDDEN))


def handler404(request: HttpRequest, exception: Exception | None = None) -> HttpResponseBase:
    if exception is not None and is_admin(request):
        return defaults.page_not_found(request, exception)
    return response(describe(*NOT_FOUND))


def handler500(request: HttpRequest) -> HttpResponseBase:
    """Respond to an uncaught exception with 500, or with 503 if the database is unavailable."""
    error = sys.exc_info()[1]
    if isinstance(error, InterfaceError | OperationalError):
        return response(*of_outage(error))
    if is_admin(request):
        return defaults.server_error(request)
    return response(describe(*BUG))
