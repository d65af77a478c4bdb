"""Makes a task's own ``sys.exit()`` its failure. Celery would take it for a lost worker."""

from typing import Any

from celery import states
from celery.app.task import Context
from celery.app.trace import TraceInfo, trace_ok_t
from celery.exceptions import WorkerShutdown, WorkerTerminate
from celery.worker import state

from operations.celery.calls.running import Run
from operations.celery.child.session import is_prefork
from operations.observability.process_exits import stops_process


class TaskExit(SystemExit):
    """Ends a prefork child, and tells the main process that the task had no other outcome."""


def is_worker_stopping() -> bool:
    """Return whether an exit may come from a signal's handler. A prefork child can't tell."""
    return state.should_stop is not None or state.should_terminate is not None


def failure_of(error: SystemExit) -> RuntimeError:
    """Return the error to report. ``get()`` would end the caller's process with the exit itself."""
    try:
        raise RuntimeError(f"The task has called sys.exit({error.code!r}).") from error
    except RuntimeError as failure:
        return failure


def fail(run: Run, error: SystemExit, kwargs: Any) -> Any:
    """Report the exit as Celery's tracer reports a failure, and return a result like the tracer's.

    :raises SystemExit: the process must end, or the exit has followed the task's own outcome
    """
    has_outcome = run.claim.has_finished or run.will_run_again or run.first_error is not None
    is_stopped = stops_process(error) or isinstance(error, WorkerShutdown | WorkerTerminate)
    if has_outcome or is_stopped or is_worker_stopping():
        raise error
    if is_prefork():
        raise TaskExit(error.code) from error
    info = TraceInfo(states.FAILURE, failure_of(error))
    request = Context(run.request, args=run.args, kwargs=kwargs, called_directly=False)
    return trace_ok_t(info.handle_error_state(run.task, request), info, None, None)
