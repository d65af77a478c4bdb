"""The main process of the project's worker: it drops duplicates, and learns of some endings.

A child that was killed, timed out or terminated cannot end its own attempt.
"""

import json
import os
import secrets
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import Any

from celery import Task, bootsteps
from celery.app.task import Context
from celery.exceptions import (
    InvalidTaskError,
    Reject,
    Terminated,
    TimeLimitExceeded,
    WorkerLostError,
)
from celery.states import FAILURE, REJECTED
from celery.utils.imports import symbol_by_name
from celery.utils.log import get_logger
from celery.worker import state
from django.db import transaction
from kombu.exceptions import ContentDisallowed, DecodeError

import locks
from operations.attempts.claim import Claim
from operations.attempts.endings import Decided
from operations.attempts.release import complete_rescue, lease_owner, logging_outage, publish_woken
from operations.celery.caller import left_out
from operations.celery.calls import publishing
from operations.celery.calls.message import OWN
from operations.celery.calls.publishing import Ticket
from operations.celery.child import claiming
from operations.celery.dispatcher import dispatching, endings
from operations.celery.tasks import declaration, running, selection
from operations.celery.tasks.own_connection import Loan
from operations.choices import Category
from operations.database import Row, execute, fetch_one, persistently
from operations.errors import ClaimLost
from operations.middleware import chain
from operations.observability import logs
from operations.states import cancellation, claims, operation_errors, rescue
from operations.states.ending_types import Dead
from operations.states.next_up import wake_on_commit
from sekali.conf import conf

log = logs.get_logger(__name__)

#: Each attempt gets a message of its own, so an older one says nothing about a later attempt.
_IS_AWAITED = "o.state = 'pending' AND COALESCE(o.epoch, 0) = %(epoch)s"
_READ = f"""
SELECT {_IS_AWAITED} AS is_awaited, captured, scope FROM operations_operation o WHERE id = %(id)s
"""  # noqa: S608
_IS_OURS = f"o.id = %(id)s AND ({_IS_AWAITED} OR o.claimed_by = %(claimed_by)s) IS TRUE"
_TAKE_ANNOUNCEMENT = """
UPDATE operations_operation SET announced = true
WHERE id = %(id)s AND (state = 'cancelled' AND announced IS NULL) IS TRUE
"""


class Claims(bootsteps.Step):
    """Celery makes new strategies and tracers whenever its consumer connects."""

    def __init__(self, parent: Any, **options: Any) -> None:
        super().__init__(parent, **options)
        if left_out.why_without_store(parent.app):
            return
        update = parent.update_strategies

        def update_strategies() -> None:
            tasks = [task for task in parent.app.tasks.values() if selection.can_be_claimed(task)]
            for task in tasks:
                if not issubclass(base := symbol_by_name(task.Request), _Request):
                    task.Request = type(base.__name__, (_Request, base), {})
            update()
            for task in tasks:
                strategy = parent.strategies[task.name]
                parent.strategies[task.name] = _without_duplicates(strategy, parent)
            claiming.wrap_tracers(parent.app)

        parent.update_strategies = update_strategies


def _without_duplicates(strategy: Callable[..., Any], consumer: Any) -> Callable[..., Any]:
    def receive(message: Any, body: Any, ack: Any, *args: Any, **options: Any) -> Any:
        if ticket := Ticket.read(message.headers):
            dispatching.note_taken(ticket)
            if _is_duplicate(message, ticket):
                return ack(get_logger(__name__), (Exception,))
            if ticket.is_replay:  # the worker remembers an id that has expired
                state.revoked.discard(message.headers.get("id"))
        elif id := publishing.unconfirmed_id(message.headers):
            is_stored = None
            with _own_statements():
                is_stored = _read(id) is not None
            if is_stored is None:
                return _receive_later(consumer, message)
            if is_stored:  # the dispatcher sends that call
                return ack(get_logger(__name__), (Exception,))
        try:
            return strategy(message, body, ack, *args, **options)
        except (ContentDisallowed, DecodeError, InvalidTaskError) as error:
            if ticket:
                _end_unreadable(consumer, message, ticket, error)
            raise

    return receive


def _end_unreadable(consumer: Any, message: Any, ticket: Ticket, error: Exception) -> None:
    """Celery drops the message. Without a dead letter, the dispatcher would send it for ever."""
    task = consumer.app.tasks[message.headers["task"]]
    if not endings.is_backend_up(task):
        return  # the dispatcher sends it again, so that the caller can learn of the error then
    ticket = replace(ticket, claimed_by=_name_of_claim(consumer.hostname))
    with _own_statements(), suppress(ClaimLost):
        if claim := _claim_unread(task, ticket):
            request = Context(message.headers | message.properties)
            stores = running.stores_errors(task, request)
            try:
                task.backend.mark_as_failure(
                    request.id, error, request=request, store_result=stores
                )
            except Exception:
                log.exception("ending_not_announced", extra={"operation_id": str(ticket.id)})
            # Last, because nobody would tell the backend if this process died after it.
            _settle(running.Run(task, claim, message.headers, state=FAILURE, error=error))


def _claim_unread(task: Any, ticket: Ticket) -> Claim | None:
    """Claim a call that cannot be read, in order to end it. Sending it again would not help."""
    kind = declaration.stored_kind(task, ticket.kind)
    row = claims.claim(ticket.id, kind.name, claimed_by=ticket.claimed_by, fifo=False)
    return Claim(row, kind, claiming.ProjectSession()) if row else None


def _name_of_claim(hostname: str) -> str:
    return f"{hostname[:200]}/{os.getpid()}#{secrets.token_hex(8)}"


def _receive_later(consumer: Any, message: Any) -> None:
    """It stays unacknowledged, as Celery's delayed messages do, and holds up no other."""
    connection, qos = consumer.connection, consumer.qos

    def receive() -> None:
        if consumer.connection is connection:  # otherwise the broker has taken it back
            qos.decrement_eventually()
            consumer.create_task_handler()(message)

    qos.increment_eventually()
    consumer.timer.call_after(conf.SEKALI_LOST_MESSAGE_AGE, receive)


def _is_duplicate(message: Any, ticket: Ticket) -> bool:
    """Celery would announce it, and then lose track of the request that has the same id."""
    request: Any = state.requests.get(message.headers.get("id"))
    held = getattr(request, "ticket", None)
    if held and (held.id, held.epoch) == (ticket.id, ticket.epoch) and _is_alive(request):
        return True
    if not (ticket.is_resent or (message.delivery_info or {}).get("redelivered")):
        return False
    with _own_statements():
        row = _read(ticket.id, ticket.epoch)
        return row is not None and not row["is_awaited"]
    return False  # the claim decides


def _is_alive(request: Any) -> bool:
    """When it reconnects, Celery 5.6 discards prefetched requests, but still finds them by id."""
    scheduled = getattr(state, "scheduled_requests", ())
    return any(
        request in each for each in (state.reserved_requests, state.active_requests, scheduled)
    )


def _read(id: uuid.UUID, epoch: int = 0) -> Row | None:
    parameters = {"id": id, "epoch": epoch}
    return persistently(lambda: fetch_one(_READ, parameters, prepared=True))


@contextmanager
def _own_statements() -> Iterator[None]:
    """An error would end the worker. Without the statement, the claim expires."""
    try:
        with Loan():
            yield
    except Exception as error:  # noqa: BLE001
        log.warning("database_unavailable", extra={"reason": str(error)})


class _Request:
    """Stands before the ``Request`` class of each task."""

    request_dict: dict[str, Any]
    hostname: str
    task: Any
    is_requeued = False
    _claim: Claim | None = None

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.ticket = Ticket.read(self.request_dict)
        if self.ticket:
            # Named here, so that this process can renew and end the claim of its child.
            self.ticket = replace(self.ticket, claimed_by=_name_of_claim(self.hostname))
            self.request_dict[OWN] = self.ticket.header()

    @property
    def _celery(self) -> Any:
        return super()

    def on_failure(self, exc_info: Any, *args: Any, **options: Any) -> Any:
        def as_celery() -> Any:
            return self._celery.on_failure(exc_info, *args, **options)

        error = getattr(exc_info.exception, "exc", None) or exc_info.exception
        if isinstance(error, Reject):
            with self._callers_context():
                return as_celery()
        if not self.ticket or options.get("return_ok") or isinstance(error, Terminated):
            return as_celery()
        is_lost = isinstance(error, WorkerLostError | SystemExit | KeyboardInterrupt)
        # Celery 5.6 ignores this option.
        is_retried = hasattr(Task, "retry_on_worker_lost") and self.task.retry_on_worker_lost
        if is_lost and not is_retried and self._rescue():
            return self._report_retry(error)
        return self._end(error, as_celery)

    def _callers_context(self) -> AbstractContextManager[None]:
        """For the ``link_error`` that Celery sends from here, where no middleware runs."""
        if self.ticket and chain.installed():
            with _own_statements():
                if row := _read(self.ticket.id):
                    return chain.inheriting(row["captured"], row["scope"])
        return nullcontext()

    def _report_retry(self, error: BaseException) -> Any:
        """Celery would call ``link_error`` and fail the chord, although the task runs again."""
        state.task_ready(self)
        self._celery.acknowledge()
        return self._celery.send_event("task-retried", exception=repr(error), traceback="")

    def on_timeout(self, soft: bool, timeout: float) -> Any:
        def as_celery() -> Any:
            return self._celery.on_timeout(soft, timeout)

        if soft or not self.ticket or state.should_terminate:
            return as_celery()
        return self._end(TimeLimitExceeded(timeout), as_celery)

    def reject(self, requeue: bool = False) -> Any:
        self.is_requeued = self.is_requeued or requeue
        return self._celery.reject(requeue=requeue)

    def cancel(self, *args: Any, **options: Any) -> None:
        """The worker is shutting down at once, or has lost its broker."""
        self._celery.cancel(*args, **options)
        if self.ticket:
            with _own_statements():
                complete_rescue(*rescue.return_claims_of(self.ticket.claimed_by), publish_woken)

    def _announce_revoked(self, reason: str, terminated: bool, signum: Any, expired: bool) -> None:
        if not self.ticket or self._cancel_operation(expired=expired) or terminated:
            with self._callers_context():
                self._celery._announce_revoked(reason, terminated, signum, expired)
            return
        # It has been announced, or has ended otherwise. A chord must count it only once.
        state.task_ready(self)
        self._celery.acknowledge()
        self._already_revoked = True

    def _cancel_operation(self, *, expired: bool) -> bool:
        """Return whether it is for this worker to announce that."""
        ticket = self.ticket
        assert ticket is not None
        why = operation_errors.of_expiry() if expired else operation_errors.of_revocation()
        with _own_statements():
            _read(ticket.id)  # it replaces a dead connection
            with transaction.atomic():
                rows = cancellation.cancel_where(_IS_OURS, error=json.dumps(why), **vars(ticket))
                is_first = execute(_TAKE_ANNOUNCEMENT, {"id": ticket.id})
            for row in rows:
                _free(row["resource"], ticket.id, ticket.claimed_by)
                publish_woken(wake_on_commit([row["resource"]]))
            return bool(is_first) or _read(ticket.id) is None
        return True

    def _rescue(self) -> bool:
        """Return False if the task has run without an operation."""
        assert self.ticket is not None
        with _own_statements():
            if _read(self.ticket.id) is None:
                return False
            end = rescue.return_claims_of if state.should_terminate else rescue.rescue_claims_of
            complete_rescue(*end(self.ticket.claimed_by), publish_woken)
        return True

    def _end(self, error: BaseException, as_celery: Callable[[], Any]) -> Any:
        """Let Celery handle the error, and end the attempt as it has decided."""
        is_first = self._claim is None
        claim = self._claim = self._claim or self._find_claim(error)
        if claim is None:
            # The limit also runs while the child waits for the database.
            is_repeated = isinstance(error, TimeLimitExceeded) and self._rescue()
            return self._report_retry(error) if is_repeated else as_celery()
        run = running.Run(self.task, claim, self.request_dict, state=FAILURE, error=error)
        try:
            # Celery reports a hard time limit twice. Within a run, ``link_error`` is stored once.
            with run.entered(), chain.inheriting(claim.row.captured, claim.scope):
                return as_celery()
        finally:
            if self.is_requeued:
                run.state, run.error = REJECTED, Reject(error, requeue=True)
            if is_first:
                with _own_statements(), suppress(ClaimLost):
                    _settle(run)
                    _free(claim.resource, claim.id, claim.row.claimed_by)

    def _find_claim(self, error: BaseException) -> Claim | None:
        ticket = self.ticket
        assert ticket is not None
        kind = declaration.stored_kind(self.task, ticket.kind)
        with _own_statements():
            find = partial(claims.claim_made, ticket.id, kind.name, claimed_by=ticket.claimed_by)
            if row := persistently(find):
                return Claim(row, kind, claiming.ProjectSession())
            if not isinstance(error, TimeLimitExceeded | WorkerLostError):
                return _claim_unread(self.task, ticket)  # the child has failed before its claim
        return None


def _settle(run: running.Run) -> None:
    try:
        run.ending()
    except Decided as decided:
        ending = decided.ending()
        causes = {TimeLimitExceeded: Category.TIMEOUT, WorkerLostError: Category.WORKER_LOST}
        if isinstance(ending, Dead) and (category := causes.get(type(run.error))):
            ending = Dead(replace(ending.failure, category=category))
        publish_woken(run.claim.settle(ending))  # type: ignore[arg-type]


def _free(resource: str, id: uuid.UUID, claimed_by: str) -> None:
    if resource:
        with logging_outage("lease_not_released"):
            locks.release(resource, lease_owner(id, claimed_by))
