"""Claims an operation inside the project's own worker, around the tracer of its task.

Celery's public hooks are not enough for that: ``task_prerun`` cannot stop a run, and a duplicate
must send no signal.
"""

import os
import traceback
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from functools import cache, partial
from typing import Any, TypeVar

from billiard.einfo import ExceptionInfo
from celery import states as task_states
from celery.app.trace import TraceInfo, trace_ok_t
from celery.exceptions import Ignore, SoftTimeLimitExceeded
from django.db import Error, connections, transaction

from operations.attempts import closing, executor, stored_log
from operations.attempts.claim import Claim
from operations.attempts.endings import AnyEnding, DeliveryOutcome
from operations.attempts.executor import Executor
from operations.attempts.session import Session
from operations.celery.calls.message import OWN
from operations.celery.calls.publishing import Ticket
from operations.celery.dispatcher import dispatching
from operations.celery.tasks import declaration, running, selection
from operations.celery.tasks.own_connection import Loan
from operations.database import DatabaseUnavailable
from operations.kinds import Kind
from operations.middleware import chain
from operations.observability import logs

log = logs.get_logger(__name__)
T = TypeVar("T")

#: For so many times the length of a claim, a task that has ended waits for the database.
SETTLE_TRIES = 20


def prepare_child(**_: Any) -> None:
    """A child of the pool has just built its tracers."""
    for app in list(selection.applications):
        wrap_tracers(app)


def wrap_tracers(app: Any) -> None:
    for task in list(app._tasks.values()):
        tracer = task.__trace__
        if tracer and not isinstance(tracer, _Tracer) and selection.can_be_claimed(task):
            task.__trace__ = _Tracer(task, tracer)


class _Tracer:
    def __init__(self, task: Any, tracer: Callable[..., Any]) -> None:
        self.task, self.tracer = task, tracer

    def __call__(self, id: str, args: Any, kwargs: Any, request: Any = None) -> Any:
        if (ticket := Ticket.read(request)) is None:
            return self.tracer(id, args, kwargs, request)
        request = request.copy()
        del request[OWN]
        delivery = running.Delivery(self.task, self.tracer, ticket, args, kwargs, request)
        if _attempt(delivery) is DeliveryOutcome.UNKNOWN:
            # The database has lost it, so the message is all that is left of the call.
            log.warning("task_without_operation", extra={"operation_id": str(ticket.id)})
            return self.tracer(id, args, kwargs, request)
        if isinstance(delivery.outcome, BaseException):
            raise delivery.outcome
        return delivery.outcome or _ignored()


def _attempt(delivery: running.Delivery) -> DeliveryOutcome | None:
    token = running.delivered.set(delivery)
    try:
        _collect_logs(os.getpid())
        kind = declaration.stored_kind(delivery.task, delivery.ticket.kind)
        return ProjectExecutor(delivery.ticket).execute(delivery.ticket.id, kind, None)
    except Exception as error:
        # It is no failure of the task. The dispatcher sends the message again.
        extra = {"operation_id": str(delivery.ticket.id), "reason": str(error)}
        log.warning(
            "attempt_interrupted", extra=extra, exc_info=not isinstance(error, DatabaseUnavailable)
        )
        return None
    finally:
        running.delivered.reset(token)


@cache
def _collect_logs(_process: int) -> None:
    stored_log.listen()
    # Celery has its own line for each task.
    executor.log.logger.addFilter(lambda record: record.msg != "attempt_finished")


def _ignored() -> Any:
    """What makes the worker acknowledge a message, and report nothing."""
    try:
        raise Ignore
    except Ignore as error:
        info = TraceInfo(task_states.IGNORED, error)
        return trace_ok_t(ExceptionInfo(internal=True), info, None, None)


@contextmanager
def _keeping_sessions_of_middleware() -> Iterator[None]:
    """Celery closes connections around a task, which is inside middleware. Close them after it."""
    spared = set()

    def may_close(db: Any) -> bool:
        modules = (frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(None))
        if "celery.fixups.django" not in modules:
            return True
        spared.add(db)
        return False

    try:
        with ExitStack() as stack:
            for db in connections.all() if chain.surrounds_attempts() else ():
                stack.enter_context(closing.only_if(db, partial(may_close, db)))
            yield
    finally:
        for db in spared:
            with suppress(Error):
                db.close()


class ProjectSession(Session):
    """The connection belongs to the project. Sekali neither sets nor resets anything there."""

    def run(self, handler: Callable[[], T]) -> T:
        return handler()

    def without_timeouts(self) -> AbstractContextManager[None]:  # type: ignore[override]
        return nullcontext()

    @contextmanager
    def transaction(self, step: str) -> Iterator[None]:  # noqa: ARG002
        with transaction.atomic():
            yield

    @property
    def rollback_requested(self) -> bool:
        return bool(self.db.needs_rollback)

    def before_fence(self, *, is_last: bool) -> None:
        """There is no time-out to restore."""

    def keep_alive(self) -> None:
        """The project's own time-outs apply."""


class ProjectExecutor(Executor):
    """Uses Sekali's own connection for everything but the task."""

    def __init__(self, ticket: Ticket) -> None:
        super().__init__("", ProjectSession(), ticket.claimed_by)
        self._loan = Loan()

    def execute(self, id: Any, kind: Kind, sent_at: Any) -> DeliveryOutcome:
        with self._loan:
            return super().execute(id, kind, sent_at)

    def run(self, claim: Claim) -> AnyEnding:
        with self._loan.suspended(), _keeping_sessions_of_middleware():
            return super().run(claim)

    def release(self, claim: Claim) -> None:
        super().release(claim)
        if claim.woken:
            dispatching.send_woken(claim.woken)

    def is_fatal(self, error: BaseException) -> bool:
        """The pool is ending the task, and the main process learns why."""
        return not isinstance(error, Exception)

    def settle(self, claim: Claim, ending: AnyEnding) -> AnyEnding:
        """If this gives up, the task runs again. Celery's soft time limit may also hit it."""
        for _ in range(SETTLE_TRIES):
            try:
                return super().settle(claim, ending)
            except (DatabaseUnavailable, SoftTimeLimitExceeded) as error:
                log.warning("attempt_not_settled", extra={"reason": str(error)})
        return super().settle(claim, ending)
