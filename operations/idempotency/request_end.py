"""Calls a function when Django has rendered a request's page and saved its session, or never will.

Django closes a request after its response. But under ASGI it cancels a request whose browser has
hung up, as the second click makes it do. The view still runs to its end, and then only
``request_finished`` follows, in the same thread.
"""

import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from typing import Any

from django.conf import settings
from django.core.exceptions import MiddlewareNotUsed
from django.core.signals import request_finished
from django.db import connection
from django.http import HttpRequest
from django.utils.module_loading import import_string

_thread = threading.local()


def is_expected(request: HttpRequest) -> bool:
    """Whether Django's handler has called the view. Nothing ends a ``RequestFactory``'s request."""
    return request.resolver_match is not None


def call(request: HttpRequest, function: Callable[[bool], None]) -> None:
    """
    :param function: it is called once, and told whether Django has dropped the response
    """
    context, close, functions = copy_context(), request.close, [function]

    def end(is_dropped: bool) -> None:
        was_connected = connection.connection is not None
        try:
            while functions:  # The context has the request's language and time zone.
                context.run(functions.pop(), is_dropped)
        finally:
            if not was_connected:  # Django has already done its last closing for this request
                connection.close()

    def end_and_close() -> None:
        _thread.end = None
        try:
            end(False)
        finally:
            close()

    _thread.end = end
    vars(request)["close"] = end_and_close


def render_dropped(request: HttpRequest, response: Any) -> None:
    """Render a ``TemplateResponse`` as Django would have, for the second click."""
    for cls in map(import_string, reversed(settings.MIDDLEWARE)):
        if hasattr(cls, "process_template_response"):
            with suppress(MiddlewareNotUsed):
                response = cls(_no_response).process_template_response(request, response)
    response.render()


def _no_response(_request: HttpRequest) -> None:
    """Middleware is made with the next function of its chain, which is never called here."""


def _end_dropped_request(**_: object) -> None:
    if end := vars(_thread).pop("end", None):
        end(True)


request_finished.connect(_end_dropped_request)
