"""Claims an operation inside the project's own worker, around the tracer of its task.

Celery's public hooks are not enough for that: ``task_prerun`` cannot stop a run, and a duplicate
must send no signal.
"""

import os
from collections.abc import Callable
from functools import cache
from typing import Any

from billiard.einfo import ExceptionInfo
from celery import states as task_states
from celery.app.trace import TraceInfo, trace_ok_t
from celery.exceptions import Ignore, SoftTimeLimitExceeded

from operations.attempts import executor, stored_log
from operations.attempts.endings import DeliveryOutcome
from operations.celery.calls.message import OWN
from operations.celery.calls.publishing import Ticket
from operations.celery.child.executor import ProjectExecutor
from operations.celery.child.handing_over import Handover, NotRun, Unstored
from operations.celery.tasks import declaration, running, selection
from operations.database import deadline, is_outage
from operations.observability import logs

log = logs.get_logger(__name__)


def prepare_child(**_: Any) -> None:
    """Wrap the tracers that a child of the pool has just built."""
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
        delivery = running.DeliveredMessage(self.task, self.tracer, ticket, args, kwargs, request)
        attempt = ProjectExecutor(delivery)
        left: Unstored | NotRun | None
        try:
            has_row = _execute(attempt, delivery) is not DeliveryOutcome.UNKNOWN
            left = None if has_row else NotRun.NO_ROW
        except Exception as error:  # noqa: BLE001  (it is no failure of the task)
            left = _left_undone(attempt, delivery, error)
        if left is NotRun.OUTAGE:
            attempt.rest()
        if left:
            return _ignored()._replace(retval=Handover(_as_the_pool_delivers(delivery), left))
        if isinstance(delivery.outcome, BaseException):
            raise delivery.outcome
        return delivery.outcome or _ignored()


def _execute(attempt: ProjectExecutor, delivery: running.DeliveredMessage) -> DeliveryOutcome:
    token, ticket = running.delivered.set(delivery), delivery.ticket
    try:
        _collect_logs(os.getpid())
        return attempt.execute(ticket.id, declaration.stored_kind(delivery.task, ticket.kind), None)
    finally:
        running.delivered.reset(token)


def _left_undone(
    attempt: ProjectExecutor, delivery: running.DeliveredMessage, error: Exception
) -> Unstored | NotRun | None:
    """Log an attempt's error, and return what is left for the main process to do.

    With None, a call that has not run counts as lost, and is sent less and less often.
    """
    will_pass = is_outage(error) or isinstance(error, SoftTimeLimitExceeded)
    event = "attempt_not_settled" if attempt.unstored else "attempt_interrupted"
    about = {"task": delivery.task.name, "operation_id": str(delivery.ticket.id)}
    log.warning(event, extra=about | {"reason": str(error)}, exc_info=not will_pass)
    if attempt.unstored or not (will_pass and delivery.outcome is None):
        return attempt.unstored
    if not attempt.had_connection:
        return NotRun.NO_CONNECTION
    return NotRun.NO_RESPONSE if deadline.has_expired(error) else NotRun.OUTAGE


def _as_the_pool_delivers(delivery: running.DeliveredMessage) -> Any:
    if isinstance(raised := delivery.outcome, BaseException):
        return ExceptionInfo((type(raised), raised, raised.__traceback__))
    retval, failure, runtime, text = delivery.outcome or _ignored()
    return (1, retval, runtime) if failure else (0, text, runtime)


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
