"""Implements ``resend_requests()``, which sends each successful request of a test twice.

Both requests get the same idempotency key, and the second one is called the *repeat*. This happens
at the view, so it works with every test client and with ``APIRequestFactory``.
"""

import copy
import io
import uuid
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple
from unittest import mock

from django.contrib.sessions.backends.base import SessionBase
from django.core.files.uploadedfile import SimpleUploadedFile
from django.db import transaction
from django.template.response import SimpleTemplateResponse
from django.utils.datastructures import MultiValueDict
from rest_framework.response import Response
from rest_framework.views import APIView

from locks.transactions import is_in_own_block
from operations.http.idempotency import (
    dispatching,
    form_identity,
    form_protection,
    form_session,
    form_tokens,
    responses,
    sent_key,
)
from operations.http.idempotency.content import Content, is_form
from operations.http.idempotency.form_protection import Unprotected
from operations.http.idempotency.options import Options, options_for
from operations.http.idempotency.request import IS_RUNNING
from operations.http.idempotency.responses import REPLAYED
from operations.http.idempotency.review import is_reviewing, reviewing, watching
from operations.http.idempotency.senders import Sender, sender_of
from operations.http.idempotency_key import HEADER
from operations.http.problem import ApiProblem
from operations.models import StoredResponse
from sekali.annotations import instance_of

_dispatch, _run = dispatching.dispatch, dispatching.run
_take, _token_of, _secret_of = responses.take, form_identity.token_of, form_tokens.secret_of

#: The key in ``request.META`` for a substitute CSRF token. The token is passed there so that the
#: test's POST data stays unchanged.
_TOKEN = "sekali.form_token"  # noqa: S105
#: Receives the id of each key that the current request tries to take.
_ids: ContextVar[list[uuid.UUID] | None] = ContextVar("ids", default=None)


class _View(NamedTuple):
    """A decorated view. ``first`` calls it for the test's request, and ``again`` for the repeat."""

    options: Options | None
    is_rest: bool
    takes_forms: bool
    first: Callable[[Any], Any]
    again: Callable[[Any], Any]


@contextmanager
def resending(*, review: bool = False) -> Iterator[list[str]]:
    resent: list[str] = []
    with (
        mock.patch.object(dispatching, "dispatch", partial(_dispatch_twice, resent)),
        mock.patch.object(dispatching, "run", partial(_run_twice, resent)),
        mock.patch.object(responses, "take", _take_noted),
        mock.patch.object(form_identity, "token_of", _given_token_of),
        mock.patch.object(form_tokens, "secret_of", _given_secret_of),
        reviewing() if review else nullcontext(),
    ):
        yield resent


def _take_noted(incoming: responses.Incoming) -> Any:
    """Take the key as ``responses.take()`` does, note its id, and never wait.

    The repeat is sent from inside the first request, so it can't wait for that request to end.
    """
    if (ids := _ids.get()) is not None:
        ids.append(incoming.identity.id)
        incoming = replace(incoming, waits=False)
    return _take(incoming)


def _given_token_of(request: Any, content: Content) -> str | None:
    return request.META.get(_TOKEN) or _token_of(request, content)


def _given_secret_of(request: Any) -> str:
    """Return the CSRF secret, or a substitute, since a test client often has no CSRF cookie."""
    return _secret_of(request) or request.META.get(_TOKEN, "")


def _dispatch_twice(
    resent: list[str], view: Any, /, request: Any, *args: Any, **kwargs: Any
) -> Any:
    method, second_view = request.method.lower(), _copy_of_view(view)

    def again(second_request: Any) -> Any:
        second_view.request = second_request
        return _dispatch(second_view, second_request, *args, **kwargs)

    def first(request: Any) -> Any:
        response = _dispatch(view, request, *args, **kwargs)
        is_unhandled_form = dispatching.lacks_handler(view, method) and is_form(request)
        if is_unhandled_form and IS_RUNNING not in request.META and responses.uses_key(response):
            request.META[form_protection.REPORT] = Unprotected.IN_DISPATCH
        return response

    is_rest = isinstance(view, APIView)
    twice = _View(options_for(view, method), is_rest, not is_rest, first, again)
    with watching(type(view), (getattr(view, "action_map", None) or {}).get(method, method)):
        return _send_twice(resent, twice, request)


def _run_twice(
    resent: list[str],
    function: dispatching.Function,
    call: Callable[..., Any],
    /,
    request: Any,
    *args: Any,
    **kwargs: Any,
) -> Any:
    def send(request: Any) -> Any:
        return _run(function, call, request, *args, **kwargs)

    options = function.options_for(request.method.lower())
    twice = _View(options, False, function.api is None, send, send)
    view, instance = function.view, instance_of(function.view)
    with watching(view) if instance is None else watching(type(instance), view.__name__):
        return _send_twice(resent, twice, request)


def _send_twice(resent: list[str], view: _View, request: Any) -> Any:
    added = _what_client_adds(view, request)
    if not added:
        first = view.first(request)
        _after_rendering(first, lambda _: _warn_if_unprotected(request))
        return first
    second_request = _copy_of_request(request)
    second_request.META.update(added)
    was_modified = _is_session_modified(request)
    with _adding(request, added), _noting_ids() as ids:
        first = view.first(request)
    name, is_form = f"{request.method} {request.path}", _TOKEN in added
    misses_session = _is_session_modified(request) and not was_modified and not is_form

    def send_again(first: Any) -> None:
        _warn_if_unprotected(request)
        if first.status_code >= 400 or not ids or transaction.get_connection().needs_rollback:
            return
        if not StoredResponse.objects.filter(pk=ids[0]).exists():
            return
        resent.append(name)
        try:
            with _rolled_back(), _noting_ids() as repeated_ids:
                repeat = view.again(second_request)
        except Exception as error:  # noqa: BLE001  (such as an access check that loads a deleted row)
            _warn(f"{name} got {first.status_code}, but its repeat raises {error!r}.")
            return
        if repeated_ids or view.is_rest:
            _compare(name, first, repeat, gets_cookies=is_form)
        else:  # the repeat was answered before the handler, as by a mixin that redirects
            statuses = f"got {first.status_code}, but its repeat gets {repeat.status_code}"
            _warn(f"{name} {statuses} earlier.")
        if misses_session:
            _warn(
                f"{name} changes the session, which a repeat does not. Exempt it if that matters."
            )

    _after_rendering(first, send_again)
    return first


def _after_rendering(response: Any, function: Callable[[Any], None]) -> None:
    """Call the function with the response, but for a ``TemplateResponse`` only once it is rendered.

    A form's HTML is not stored before then.
    """
    if isinstance(response, SimpleTemplateResponse) and not isinstance(response, Response):
        response.add_post_render_callback(function)
    else:
        function(response)


def _warn_if_unprotected(request: Any) -> None:
    """With ``review=True``, warn if the request's form was reported as not protected."""
    ending = request.META.pop(form_protection.REPORT, None)
    if ending and is_reviewing():
        _warn(f"{request.method} {request.path} is not protected. {ending.text}")


def _what_client_adds(view: _View, request: Any) -> dict[str, str]:
    """Return the entries of ``META`` that give the request a key, or make it a browser's form.

    The result is empty if the request must not be resent, as when the test sends its own key.
    """
    options = view.options
    if options is None or options.key or IS_RUNNING in request.META:
        return {}
    if sent_key.is_in_header(request, options):
        return {}
    if view.takes_forms and request.method == "POST" and is_form(request):
        if sender_of(request) is not Sender.OTHER:
            return {}
        return {"HTTP_SEC_FETCH_MODE": "navigate", _TOKEN: uuid.uuid4().hex}
    try:
        has_field = options.field and Content(request).values_of(options.field, request)
    except ApiProblem:
        return {}
    return {} if options.required or has_field else {HEADER: str(uuid.uuid4())}


@contextmanager
def _adding(request: Any, entries: dict[str, str]) -> Iterator[None]:
    """Add the entries to ``META`` only for the block, since a test may reuse its request object."""
    request.META.update(entries)
    try:
        yield
    finally:
        for name in entries:
            request.META.pop(name, None)


@contextmanager
def _noting_ids() -> Iterator[list[uuid.UUID]]:
    ids: list[uuid.UUID] = []
    with _ids.set(ids):
        yield ids


def _is_session_modified(request: Any) -> bool:
    return bool(getattr(getattr(request, "session", None), "modified", False))


@contextmanager
def _rolled_back() -> Iterator[None]:
    """Inside the project's transaction, run the block in a savepoint and roll that back.

    Under ``ATOMIC_REQUESTS``, a rejected repeat would otherwise roll back the first request.
    """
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
    second.check_throttles = lambda _request: None  # a repeat must not use up a rate limit
    return second


def _copy_of_request(request: Any) -> Any:
    second = object.__new__(type(request))
    vars(second).update(vars(request), META=dict(request.META))
    if hasattr(request, "_body"):
        second._stream, second._read_started = io.BytesIO(request.body), True
    elif not getattr(request, "_read_started", True):
        body = request._stream.read()
        request._stream, second._stream = io.BytesIO(body), io.BytesIO(body)
    # Copy a form that middleware has parsed, because the first request's view may change it.
    if hasattr(request, "_files"):
        second._post = request.POST.copy()
        files = {name: [*map(_copy_of_upload, each)] for name, each in request.FILES.lists()}
        second._files = MultiValueDict(files)
    if isinstance(getattr(request, "session", None), SessionBase):
        second.session = copy.copy(request.session)
        if hasattr(request.session, "_session_cache"):
            second.session._session_cache = form_session.copy_of_values(second.session)
    if hasattr(request, "_messages"):  # keep the repeat's messages out of the test's request
        second._messages = copy.copy(request._messages)
        second._messages.request, second._messages._queued_messages = second, []
    return second


def _copy_of_upload(file: Any) -> SimpleUploadedFile:
    position = file.tell()
    file.seek(0)
    content = file.read()
    file.seek(position)
    return SimpleUploadedFile(file.name, content, file.content_type)


def _compare(name: str, first: Any, repeat: Any, *, gets_cookies: bool) -> None:
    """Fail if the repeat counts as another request, and warn if its client would miss something."""
    status = repeat.status_code
    if REPLAYED in repeat:
        if (status, repeat.content) != (first.status_code, first.content):
            raise AssertionError(f"The repeat of {name} got another response.")
        if first.cookies and not gets_cookies:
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
