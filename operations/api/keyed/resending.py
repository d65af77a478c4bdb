"""Gives the requests of a project's tests a key, and sends each success a second time.

It acts at the view, so it works with every test client and with ``APIRequestFactory``.
"""

import copy
import io
import uuid
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any
from unittest import mock

from django.db import transaction

from locks.transactions import is_in_own_block
from operations.api.idempotency_key import HEADER
from operations.api.keyed import decorator
from operations.api.keyed.options import options_for
from operations.api.keyed.responses import REPLAYED
from operations.api.keyed.review import reviewing, watching
from operations.models import StoredResponse

_dispatch = decorator.dispatch


@contextmanager
def resending(*, review: bool = False) -> Iterator[list[str]]:
    resent: list[str] = []
    with (
        mock.patch.object(decorator, "dispatch", partial(_dispatch_watched, resent)),
        reviewing() if review else nullcontext(),
    ):
        yield resent


def _dispatch_watched(
    resent: list[str], view: Any, /, request: Any, *args: Any, **kwargs: Any
) -> Any:
    method = request.method.lower()
    action = (getattr(view, "action_map", None) or {}).get(method, method)
    with watching(type(view), action):
        return _dispatch_twice(resent, view, request, *args, **kwargs)


def _dispatch_twice(
    resent: list[str], view: Any, /, request: Any, *args: Any, **kwargs: Any
) -> Any:
    options = options_for(view, request.method.lower())
    # The tests of the other requests know about keys already.
    if options is None or options.key or options.required or HEADER in request.META:
        return _dispatch(view, request, *args, **kwargs)
    key = request.META[HEADER] = str(uuid.uuid4())
    second_view, second_request = _copy_of_view(view), _copy_of_request(request)
    was_modified = _is_session_modified(request)
    try:
        first = _dispatch(view, request, *args, **kwargs)
    finally:
        del request.META[HEADER]  # a test may pass the same request object again
    is_rolled_back = transaction.get_connection().needs_rollback
    if first.status_code >= 400 or is_rolled_back or not StoredResponse.objects.filter(key=key):
        return first
    changes_session = _is_session_modified(request) and not was_modified
    second_view.request = second_request
    with _rolled_back():
        repeat = _dispatch(second_view, second_request, *args, **kwargs)
    resent.append(f"{request.method} {request.path}")
    _compare(resent[-1], first, repeat)
    if changes_session:
        _warn(
            f"{resent[-1]} changes the session, which a repeat does not. Exempt it if that matters."
        )
    return first


def _is_session_modified(request: Any) -> bool:
    return bool(getattr(getattr(request, "session", None), "modified", False))


@contextmanager
def _rolled_back() -> Iterator[None]:
    """Keep a refused repeat from rolling back the first request under ``ATOMIC_REQUESTS``."""
    if not is_in_own_block(transaction.get_connection()):
        yield
        return
    with transaction.atomic():
        yield
        transaction.set_rollback(True)


def _copy_of_view(view: Any) -> Any:
    second = copy.copy(view)
    for method, action in (getattr(view, "action_map", None) or {}).items():
        setattr(second, method, getattr(second, action))
    second.check_throttles = lambda _request: None  # the test counts only its own requests
    return second


def _copy_of_request(request: Any) -> Any:
    second = object.__new__(type(request))
    vars(second).update(vars(request), META=dict(request.META))
    if hasattr(request, "_body"):
        second._stream = io.BytesIO(request.body)
    elif not getattr(request, "_read_started", True):
        body = request._stream.read()
        request._stream, second._stream = io.BytesIO(body), io.BytesIO(body)
    return second


def _compare(name: str, first: Any, repeat: Any) -> None:
    """Fail if the repeat counts as another request, and warn if its client would miss something."""
    status = repeat.status_code
    if REPLAYED in repeat:
        if (status, repeat.content) != (first.status_code, first.content):
            raise AssertionError(f"The repeat of {name} got another response.")
        if first.cookies:
            _warn(f"{name} sets cookies, which a repeat does not get. Exempt it if they matter.")
    elif status < 400 or status == 422 or status >= 500:
        raise AssertionError(
            f"The repeat of {name} was not recognized, and got {status}. "
            "Does the first request change its own user or scope?"
        )
    else:
        why = getattr(repeat, "data", "")
        _warn(f"{name} got {first.status_code}, but its repeat gets {status}: {why}")


def _warn(message: str) -> None:
    warnings.warn(message, RuntimeWarning, stacklevel=2)
