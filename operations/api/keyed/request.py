"""One request to an ``@idempotent`` view, from ``dispatch()`` to its response.

DRF makes a view instance for each request, and only that instance is changed. Its handler is
replaced, because the user and the tenant are known once DRF calls the handler.
"""

from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial, wraps
from typing import Any
from uuid import UUID

from django.core.exceptions import ImproperlyConfigured
from django.core.signals import request_finished
from django.db import Error
from django.db.transaction import TransactionManagementError
from django.http import HttpRequest, HttpResponseBase
from django.template.response import SimpleTemplateResponse
from psycopg.errors import InFailedSqlTransaction
from rest_framework.exceptions import APIException, ErrorDetail
from rest_framework.request import Request
from rest_framework.response import Response
from rest_framework.views import APIView

from locks.leases.requests import keyed_request
from locks.transactions import commit_hooks, is_in_own_block, is_in_test_case
from operations.api.keyed import responses
from operations.api.keyed.content import Content, fingerprint
from operations.api.keyed.identity import identify
from operations.api.keyed.options import NEEDS_MARK, Options, is_marked_non_atomic
from operations.api.keyed.transaction import ViewTransaction
from operations.http.middleware import add_log_fields
from operations.http.problem import ApiProblem
from operations.models import StoredResponse
from operations.observability import logs, metrics, process_counts
from operations.submission import calls_of_request

log = logs.get_logger(__name__)

#: This is in ``request.META`` while the view runs under its key.
IS_RUNNING = "sekali.keyed_request"
#: The client sends the request again after these redirects, with the same key.
_RESENT = (307, 308)
_BROKEN = (
    "A database error has broken the transaction of @idempotent, so the view's writes are rolled "
    "back. Put a savepoint, transaction.atomic(), around the statement that may fail, or use "
    "@idempotent(atomic=False)."
)


class KeyedRequest:
    def __init__(self, view: Any, request: HttpRequest, options: Options) -> None:
        self._view, self._request, self._options = view, request, options
        self._is_atomic = options.atomic
        if options.atomic is None:
            callback = request.resolver_match and request.resolver_match.func
            self._is_atomic = not any(map(is_marked_non_atomic, (callback, type(view).dispatch)))
        self._content = Content(request)
        self._transaction = ViewTransaction()
        self._until_response = ExitStack()
        #: The row of the key, if this request has taken it.
        self._id: UUID | None = None
        self._calls: set[UUID] = set()
        self._first: StoredResponse | None = None
        self._problem: ApiProblem | None = None
        self._was_broken = False

    def respond(self, dispatch: Callable[[], Any]) -> Any:
        """Call the view's ``dispatch()``, and commit its work together with its response."""
        transaction, cls = self._transaction, type(self._view)
        self._replace_methods()
        with self._until_response:
            leases = None
            if self._is_atomic:
                leases = self._until_response.enter_context(keyed_request())
                if cls.dispatch is not APIView.dispatch or cls.initial is not APIView.initial:
                    transaction.open_outer()
            try:
                response = dispatch()
                if self._id:
                    self._record(self._id, response)
                if leases and transaction.is_pending:
                    leases.confirm()
            except BaseException:
                if self._id:
                    self._record_failure(self._id)
                raise
            finally:
                transaction.commit()
        return responses.replay(self._first, self._view) if self._first else response

    def _replace_methods(self) -> None:
        view, method = self._view, (self._request.method or "").lower()
        handler = getattr(view, method)

        @wraps(handler)  # permission classes may read its attributes
        def handle(request: Request, *args: Any, **kwargs: Any) -> Any:
            setattr(view, method, handler)
            return self._handle(request, partial(handler, request, *args, **kwargs))

        setattr(view, method, handle)
        view.handle_exception = partial(self._handle_exception, view.handle_exception)

    def _handle(self, request: Request, handler: Callable[[], Any]) -> Any:
        transaction = self._transaction
        transaction.reach_handler()
        try:
            self._take_key(request)
        except ApiProblem as problem:
            self._problem = problem
            raise
        finally:
            if self._id is None:
                transaction.roll_back_handler()
        if self._first:
            return self._refusal_of_repeat()
        outcome = None
        try:
            outcome = handler()
        except Exception as error:
            outcome = error
            raise
        finally:
            self._roll_back_if_failed(outcome)
            transaction.leave_handler()
        return outcome

    def _take_key(self, request: Request) -> None:
        """Set ``_id`` for a new key, ``_first`` for a repeat, and neither without a key."""
        with self._content.left_unread():
            identity = identify(self._view, request, self._options)
        if identity is None:
            self._until_response.close()
            return
        self._until_response.enter_context(logs.context(idempotency_key=identity.key))
        add_log_fields(request, idempotency_key=identity.key)
        sent = fingerprint(
            self._request, "" if self._options.key else self._content.digest(request)
        )
        if self._is_atomic:
            self._transaction.begin()
        elif is_in_own_block(self._transaction.db):
            raise ImproperlyConfigured(f"{type(self._view).__name__}: {NEEDS_MARK}")
        self._first = responses.take(identity, sent, self._content.final_fingerprint)
        if self._first:
            log.info("request_replayed", extra={"status": self._first.status})
            self._count("replayed")
            return
        self._id = identity.id
        calls_of_request.set(self._calls)
        request.META[IS_RUNNING] = "true"
        self._until_response.callback(request.META.pop, IS_RUNNING, None)

    def _refusal_of_repeat(self) -> Response:
        """Return what the view's own code sees instead of the stored response.

        That code would wrap a success, or act on it, a second time. Its ``finalize_response()``
        runs only if it may have to end something that its ``initial()`` has begun.
        """
        view = self._view
        if type(view).initial is APIView.initial:
            view.finalize_response = partial(APIView.finalize_response, view)
        detail = ErrorDetail("The client gets the response to its first request.", "replayed")
        return Response({"detail": detail}, 409, headers={responses.REPLAYED: "true"})

    def _handle_exception(self, handle: Callable[[Exception], Any], exc: Exception) -> Any:
        with self._transaction.handling_exception():
            response = handle(exc)
        if self._problem is not None and exc is self._problem:
            _complete(response, self._problem)
        self._roll_back_if_failed(response)
        return response

    def _roll_back_if_failed(self, outcome: Any) -> None:
        """Roll back as soon as that is certain, so that the project can still record the failure.

        :param outcome: a response, or an exception that may yet become a 4xx
        """
        transaction = self._transaction
        if transaction.is_broken:
            self._was_broken = True
            if isinstance(outcome, Exception) and _follows_caught_error(outcome):
                log.warning("view_rolled_back", extra={"reason": _BROKEN})
        has_status = isinstance(outcome, HttpResponseBase | APIException)
        if transaction.is_doomed or (has_status and outcome.status_code >= 500):
            transaction.roll_back_handler()

    def _record(self, id: UUID, response: Any) -> None:
        """Store the response or free the key. In a transaction, this is its last statement."""
        transaction, status = self._transaction, response.status_code
        is_success = status < 400 and status not in _RESENT
        if is_success and isinstance(response, SimpleTemplateResponse):
            response.render()
        if status < 500 and (self._was_broken or transaction.is_broken):
            log.warning("view_rolled_back", extra={"reason": _BROKEN})
            if status < 400:
                raise TransactionManagementError(_BROKEN)
        if status >= 500 or transaction.is_doomed:
            self._record_failure(id)
        elif transaction.is_pending or not self._is_atomic:
            try:
                if is_success:
                    self._store(id, response)
                else:
                    responses.free(id)
            except Error as error:
                if self._is_atomic:
                    raise
                # The work has committed, so the client must still hear of it.
                log.warning("response_not_stored", extra={"reason": str(error)})

    def _record_failure(self, id: UUID) -> None:
        if self._is_atomic:
            self._transaction.roll_back()
            return
        with suppress(Error):  # the key then looks like that of a killed request
            responses.store_status(id, 500, self._calls)

    def _store(self, id: UUID, response: Any) -> None:
        db, stored = self._transaction.db, len(self._calls)
        if final_fingerprint := self._content.final_fingerprint:
            responses.store_fingerprint(id, final_fingerprint())
        responses.store(id, response, self._calls)
        self._count("accepted")

        def store_later_calls() -> None:
            if len(self._calls) > stored:
                responses.store_calls(id, self._calls)

        # A test case never commits, and may count the hooks.
        if commit_hooks(db) and not is_in_test_case(db):
            db.on_commit(store_later_calls, robust=True)

    def _count(self, result: str) -> None:
        match = self._request.resolver_match
        process_counts.add({(metrics.SUBMISSIONS.name, match.route if match else "", result): 1})


def _follows_caught_error(error: Exception) -> bool:
    """Whether a query was refused because an earlier one has broken the transaction."""
    is_refused_by_server = isinstance(error.__cause__, InFailedSqlTransaction)
    return is_refused_by_server or isinstance(error, TransactionManagementError)


def _complete(response: Any, problem: ApiProblem) -> None:
    """Add what DRF's exception handler leaves out. A project's own format of errors stays."""
    for name, value in problem.headers.items():
        response.headers.setdefault(name, value)
    data = getattr(response, "data", None)
    if isinstance(data, dict) and data.get("detail") == problem.detail:
        response.data = problem.problem | data


def _stop_noting_calls(**_: object) -> None:
    """Under ``ATOMIC_REQUESTS``, ``on_commit`` hooks still make calls after ``dispatch()``."""
    calls_of_request.set(None)


request_finished.connect(_stop_noting_calls)
