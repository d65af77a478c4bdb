"""Picks the requests that may have a key, and the adapter for their kind of view."""

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from django.http import HttpRequest
from rest_framework.views import APIView

from operations.idempotency import forms, sent_key
from operations.idempotency.misuse import IS_ASYNC
from operations.idempotency.options import UNSAFE_METHODS, Options, options_for
from operations.idempotency.plain import PlainRequest
from operations.idempotency.request import IS_RUNNING, KeyedRequest
from operations.idempotency.rest import RestRequest

#: The attribute of a request that waits for its function to be called.
_PENDING = "sekali_pending"


class Function(NamedTuple):
    """A decorated function, with the ``NinjaAPI`` that serves it, if there is one."""

    view: Callable[..., Any]
    options: Options
    api: Any = None

    def options_for(self, method: str) -> Options | None:
        return self.options if method in UNSAFE_METHODS and self.options.covers(method) else None


def dispatch(view: Any, /, request: HttpRequest, *args: Any, **kwargs: Any) -> Any:
    """Call a view class's own ``dispatch()``, under the request's key if it may have one."""
    call = partial(type(view).dispatch, view, request, *args, **kwargs)
    method = (request.method or "").lower()
    options = options_for(view, method)
    adapter = options and _adapter_for(view, request, options)
    if not (options and adapter):
        return call()
    if inspect.iscoroutinefunction(getattr(view, method)):
        raise TypeError(IS_ASYNC.format(type(view).__name__))
    return adapter(view, request, options).respond(call)


def run(
    function: Function, call: Callable[..., Any], /, request: HttpRequest, *args: Any, **kwargs: Any
) -> Any:
    """The same for a function. ``call`` makes the response, and reaches :func:`handle`."""
    options = function.options_for((request.method or "").lower())
    adapter: Any = options and _adapter_for(function.view, request, options)
    if not adapter:
        return call(request, *args, **kwargs)
    keyed = adapter(function.view, request, options, function.api)
    vars(request)[_PENDING] = function.view, keyed
    try:
        return keyed.respond(partial(call, request, *args, **kwargs))
    finally:
        vars(request).pop(_PENDING, None)


def is_pending(view: Callable[..., Any], request: HttpRequest) -> bool:
    """Whether :func:`run` has begun for this function, as it has under Ninja."""
    return _PENDING in vars(request) and vars(request)[_PENDING][0] is view


def handle(view: Callable[..., Any], /, request: HttpRequest, *args: Any, **kwargs: Any) -> Any:
    call = partial(view, request, *args, **kwargs)
    if not is_pending(view, request):
        return call()
    _, keyed = vars(request).pop(_PENDING)
    return keyed.handle(request, call)


def _adapter_for(view: Any, request: HttpRequest, options: Options) -> type[KeyedRequest] | None:
    if IS_RUNNING in request.META:  # another view has passed its request on, and holds the key
        return None
    if isinstance(view, APIView):
        return RestRequest if sent_key.may_be_in(request, options) else None
    if forms.is_submitted(request) and not sent_key.is_in_header(request, options):
        return forms.FormRequest
    return PlainRequest if sent_key.may_be_in(request, options) else None
