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
from operations.celery.child.handing_over import Parcel
from operations.celery.tasks import declaration, running, selection
from operations.database import is_outage
from operations.observability import logs
from operations.states import deployments

log = logs.get_logger(__name__)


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
        attempt = ProjectExecutor(delivery)
        try:
            outcome = _execute(attempt, delivery)
        except Exception as error:  # noqa: BLE001  (it is no failure of the task)
            if parcel := _left_undone(attempt, delivery, error):
                return _ignored()._replace(retval=parcel)
            outcome = None
        if outcome is DeliveryOutcome.UNKNOWN and not _has_run_here(ticket):
            # The database has lost it, so the message is all that is left of the call.
            log.warning(
                "task_without_operation",
                extra=_about(delivery, "Its row is not in this database, so it runs without one."),
            )
            return self.tracer(id, args, kwargs, request)
        if isinstance(delivery.outcome, BaseException):
            raise delivery.outcome
        return delivery.outcome or _ignored()


def _has_run_here(ticket: Ticket) -> bool:
    """Another service sends a call again because this one has run it, and could not record that."""
    return ticket.is_resent and not deployments.is_ours(ticket.deployment)


def _execute(attempt: ProjectExecutor, delivery: running.Delivery) -> DeliveryOutcome:
    token, ticket = running.delivered.set(delivery), delivery.ticket
    try:
        _collect_logs(os.getpid())
        return attempt.execute(ticket.id, declaration.stored_kind(delivery.task, ticket.kind), None)
    finally:
        running.delivered.reset(token)


def _left_undone(
    attempt: ProjectExecutor, delivery: running.Delivery, error: Exception
) -> Parcel | None:
    """Without a parcel, a call that has not run counts as lost, and is sent less and less often."""
    will_pass = is_outage(error) or isinstance(error, SoftTimeLimitExceeded)
    event = "attempt_not_settled" if attempt.unstored else "attempt_interrupted"
    log.warning(event, extra=_about(delivery, str(error)), exc_info=not will_pass)
    if not (attempt.unstored or (delivery.outcome is None and will_pass)):
        return None
    if isinstance(raised := delivery.outcome, BaseException):
        return Parcel(ExceptionInfo((type(raised), raised, raised.__traceback__)), attempt.unstored)
    retval, failure, runtime, text = delivery.outcome or _ignored()
    return Parcel((1, retval, runtime) if failure else (0, text, runtime), attempt.unstored)


def _about(delivery: running.Delivery, reason: str) -> dict[str, str]:
    return {"task": delivery.task.name, "operation_id": str(delivery.ticket.id), "reason": reason}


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
