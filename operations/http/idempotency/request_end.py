"""Calls a function when Django has rendered a request's page and saved its session, or never will.

Django closes a request after its response. But under ASGI it cancels a request whose browser has
hung up, as the second click makes it do. The view still runs to its end, and then only
``request_finished`` follows, in the same thread.
"""

import threading
from collections.abc import Callable

from django.core.signals import request_finished
from django.db import connection
from django.http import HttpRequest

_thread = threading.local()


def is_expected(request: HttpRequest) -> bool:
    """Whether Django will close this request. It never closes one from a ``RequestFactory``."""
    return request.resolver_match is not None


def call(request: HttpRequest, function: Callable[[bool], None]) -> None:
    """Arrange for ``function`` to be called once, when Django has finished the request.

    :param function: gets True if Django has dropped the response because the browser hung up
    """
    close, functions = request.close, [function]

    def end(is_dropped: bool) -> None:
        was_connected = connection.connection is not None
        try:
            while functions:
                functions.pop()(is_dropped)
        finally:
            # Close a database connection that was opened here, since Django's own cleanup is over.
            if not was_connected:
                connection.close()

    def end_and_close() -> None:
        _thread.ends = []
        try:
            end(False)
        finally:
            close()

    vars(_thread).setdefault("ends", []).append(end)  # a request may call several decorated views
    vars(request)["close"] = end_and_close


def _end_dropped_request(**_: object) -> None:
    for end in vars(_thread).pop("ends", ()):
        end(True)


request_finished.connect(_end_dropped_request)
