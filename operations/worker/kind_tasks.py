"""The Celery task of each kind: its request in the main process, and its run in a child.

Celery carries messages and runs processes. The operation's row decides everything else, so nothing
in a message can delay, expire or chain an attempt.
"""

import signal as signals
import time
import uuid
from collections.abc import Callable
from functools import partial
from typing import Any

from billiard import current_process
from celery import Celery, Task
from celery.app.trace import build_tracer
from celery.exceptions import Ignore, Reject, Retry
from celery.result import allow_join_result
from celery.signals import task_failure, task_postrun, task_prerun, task_retry, task_success
from celery.worker import state
from celery.worker.request import Request

from operations.attempts import DeliveryOutcome, defer_unknown_kind, revoke
from operations.attempts.executor import Executor
from operations.attempts.session import Session
from operations.broker.messages import SENT_AT, sent_at_of
from operations.celery_kinds import CELERY_PREFIX
from operations.kinds import registry
from operations.observability import logs
from operations.worker import batches, prefork
from operations.worker.child_watch import ExitReason, kill_child
from operations.worker.task_events import EVENTS, AttemptEvents
from sekali.celery_settings import name_prefix
from sekali.conf import conf

#: The task that runs in place of an unknown one, and the header with that one's name.
DEFER_UNKNOWN_KIND, UNKNOWN_TASK = "operations.defer_unknown_kind", "sekali_unknown_task"
#: Set by the main process, never by a sender: remote control has revoked the task.
REVOKED = "sekali_revoked"
#: Likewise: the ``AttemptEvents`` of a task on a thread.
OWN_EVENTS = "sekali_events"

#: Signals that end a child, as remote control may name them. None stands for SIGTERM.
_DEADLY = (
    *(None, "SIGTERM", "SIGKILL", "SIGQUIT", "TERM", "KILL", "QUIT"),
    *(signals.SIGTERM, signals.SIGKILL, signals.SIGQUIT),
)


class PlainRequest(Request):
    """Ignores callbacks, chains and groups. Celery never acknowledges one that it cannot run."""

    known_headers: tuple[str, ...] = (
        *("task", "id", "root_id", "parent_id", "origin", "lang", "shadow", "argsrepr"),
        *("kwargsrepr", "retries", "eta", "expires", "timelimit", "ignore_result", "request_id"),
    )

    def __init__(
        self, message: Any, *, headers: dict[str, Any], body: Any, decoded: bool, **options: Any
    ) -> None:
        args, kwargs, _ = body if decoded else message.payload
        known = {name: headers[name] for name in self.known_headers if name in headers}
        super().__init__(message, headers=known, body=(args, kwargs, {}), decoded=True, **options)


class OperationRequest(PlainRequest):
    known_headers = ("task", "id", "argsrepr", "request_id", SENT_AT, UNKNOWN_TASK)

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        # Flower can switch events on at any time. Without groups, all of them are sent.
        events = self.eventer
        is_reported = events and events.enabled and "task" in (events.groups or {"task"})
        if is_reported and KindTask.threads_per_connection:
            self.request_dict[OWN_EVENTS], is_reported = AttemptEvents(self), False
        self.request_dict[batches.REPORTED] = bool(is_reported)

    def revoked(self) -> bool:
        """Let the task cancel its operation. Celery would drop the message and leave the row."""
        self.request_dict[REVOKED] = self.id in state.revoked
        return False

    def terminate(self, pool: Any, signal: Any = None) -> None:
        if signal in _DEADLY:
            kill_child(self.worker_pid, ExitReason.REVOKED)
            if hasattr(pool, "terminate_task"):
                pool.terminate_task(self.id)
        super().terminate(pool, signal)

    def cancel(self, *args: Any, **kwargs: Any) -> None:
        kill_child(self.worker_pid, ExitReason.SHUTDOWN)
        super().cancel(*args, **kwargs)

    def on_timeout(self, soft: bool, timeout: float) -> None:
        if not soft:
            kill_child(self.worker_pid, ExitReason.TIMED_OUT)
        super().on_timeout(soft, timeout)

    def send_event(self, type: str, **fields: Any) -> None:
        """The task returns every outcome, since billiard copies 0.3 MB for each exception."""
        if (own := self.request_dict.get(OWN_EVENTS)) and own.has_reported:
            return
        if type != "task-succeeded":
            super().send_event(type, **fields)
        elif event := EVENTS.get(str(fields["result"]).strip("'")):
            super().send_event(event, **fields)


class OperationFailed(Exception):
    """What receivers of ``task_failure`` get for an operation that is refused or dead."""


def _executor(node: str) -> Executor:
    return Executor(prefork.name_of(current_process(), node), Session())


def use_threads(executor: Callable[[str], Executor], per_connection: float) -> None:
    """This process runs its tasks itself. The executor gets the name of the node."""
    KindTask.executor, KindTask.threads_per_connection = staticmethod(executor), per_connection


class KindTask(Task):
    """Makes an attempt. A message that names no operation goes to the dead letter queue."""

    Request = OperationRequest
    is_operation = acks_late = acks_on_failure = ignore_result = True
    reject_on_worker_lost = False
    throws = (OperationFailed,)
    sends_signals = True
    #: Zero in a child of the prefork pool.
    threads_per_connection = 0.0
    executor: Any = staticmethod(_executor)

    def run(self, /, *args: Any, **kwargs: Any) -> str:
        try:
            (text,) = () if kwargs else args
            id = uuid.UUID(text)
        except (ValueError, TypeError, AttributeError):
            raise Reject("its arguments are not the id of an operation") from None
        request, started = self.request, time.monotonic()
        if request.get(REVOKED) and revoke(id):
            return "cancelled"
        if self.name == DEFER_UNKNOWN_KIND:
            outcome = defer_unknown_kind(id, str(request.get(UNKNOWN_TASK)))
        else:
            outcome = self._attempt(id)
        if outcome is DeliveryOutcome.UNKNOWN:
            raise Reject("there is no such operation of this kind")
        if self.name != DEFER_UNKNOWN_KIND:
            attempt = self._attempt
            if events := request.get(OWN_EVENTS):
                events.report_end(id, outcome, started)
                attempt = partial(events.report, self._attempt)
            batches.continue_task(self, started, attempt)
        # A project that shares this application may watch operations through Celery's signals.
        is_watched = task_failure.receivers or task_retry.receivers or task_success.receivers
        is_watched = is_watched and self.sends_signals
        if is_watched and self.app.has_project_tasks and outcome is not DeliveryOutcome.DONE:
            errors = {"task-retried": Retry, "task-failed": OperationFailed}
            raise errors.get(EVENTS.get(outcome.value, ""), Ignore)(outcome.value)
        return str(outcome.value)

    def _attempt(self, id: uuid.UUID) -> DeliveryOutcome:
        request = self.request
        with (
            prefork.attempt(),
            logs.context(request_id=str(request.get("request_id") or "")[:128]),
            allow_join_result(),  # a handler may wait for a task of the project's workers
        ):
            sent_at = sent_at_of(request.get(SENT_AT))
            executor: Executor = self.executor(request.hostname)
            return executor.execute(id, registry.get(self.name), sent_at)


class CarrierTask(KindTask):
    """Carries a durable Celery task. That one sends the task signals, so this one must not."""

    sends_signals = False

    @property
    def __trace__(self) -> Any:
        return self._trace

    @__trace__.setter
    def __trace__(self, _tracer: Any) -> None:
        """The worker sets it as each process starts. A tracer keeps the lists of receivers."""
        lists = {each: each.receivers for each in (task_prerun, task_postrun, task_success)}
        for each in lists:
            each.receivers = []
        try:
            self._trace = build_tracer(self.name, self, app=self.app)
        finally:
            for each, receivers in lists.items():
                each.receivers = receivers


def register(app: Celery) -> None:
    """Add a task for each kind."""
    tasks: dict[str, dict[str, Any]] = {DEFER_UNKNOWN_KIND: {}}
    for kind in registry.kinds():
        limits = {"soft_time_limit": kind.soft_time_limit, "time_limit": kind.time_limit}
        tasks[kind.name] = {"queue": name_prefix() + kind.queue, **limits}
    for name, options in tasks.items():
        app.tasks.pop(name, None)  # a kind may be named like a task of the project
        base = CarrierTask if name.startswith(CELERY_PREFIX) else KindTask
        app.register_task(type("KindTask", (base,), {"name": name, **options}))


def remove_other_tasks(app: Celery) -> None:
    """Celery adds its own tasks and every ``shared_task`` to every application."""
    if not conf.WORKER_BUILTIN_TASKS:
        app.Task.Request = PlainRequest
    for name, task in list(app.tasks.items()):
        is_allowed = conf.WORKER_BUILTIN_TASKS or not name.startswith("celery.")
        if not (isinstance(task, KindTask) or (is_allowed and app.has_project_tasks)):
            app.tasks.unregister(name)
