"""The Celery task that ``sekali_worker`` registers for each operation, and its request class.

Celery only carries messages and runs processes. The call's row decides everything else, so nothing
in a message can delay, expire or chain an attempt. A *tracer* is Celery's function that runs a task
between the task signals.
"""

import signal as signals
import time
import uuid
from collections.abc import Callable
from functools import partial
from typing import Any

from billiard import current_process
from celery import Celery, Task
from celery.exceptions import Reject
from celery.result import allow_join_result
from celery.signals import task_failure, task_postrun, task_received, task_retry, task_success
from celery.worker import state
from celery.worker.request import Request

from operations.attempts import Claim, DeliveryOutcome, defer_unknown_kind, revoke
from operations.attempts.executor import Executor
from operations.attempts.session import Session
from operations.broker.messages import SENT_AT, sent_at_of
from operations.database import left_loop
from operations.kinds import registry
from operations.observability import logs, traces
from operations.observability.stored_text import text_of
from operations.worker import prefork, pulling, remote_control, task_events
from operations.worker.child_watch import ExitReason, kill_child
from operations.worker.task_events import events
from sekali.celery_settings import PREFIX
from sekali.conf import conf

log = logs.get_logger(__name__)

#: The name of the task that runs in place of an unknown task, and the header that keeps the unknown
#: name.
DEFER_UNKNOWN_KIND, UNKNOWN_TASK = "operations.defer_unknown_kind", "sekali_unknown_task"
#: Keys of a request that only the main process sets, never a sender. ``REVOKED`` says that remote
#: control has revoked the task, and ``REPORTED`` that task events are switched on.
REVOKED, REPORTED = "sekali_revoked", "sekali_reported"
#: The key in Celery's ``task.request`` that holds the function for :meth:`KindTask.run` to call.
_WORK = "sekali_work"

_AFTER_TASK: tuple[Any, ...] = (task_success, task_failure, task_retry, task_postrun)
#: The modules of Celery and Sekali that receive the ``_AFTER_TASK`` signals in every worker. Any
#: other receiver is the project's.
_OWN_RECEIVERS = ("celery.fixups.django", "operations.worker.startup")

#: Signals that end a child, as remote control may name them. None stands for SIGTERM.
_DEADLY = (
    *(None, "SIGTERM", "SIGKILL", "SIGQUIT", "TERM", "KILL", "QUIT"),
    *(signals.SIGTERM, signals.SIGKILL, signals.SIGQUIT),
)


class OperationRequest(Request):
    """A request that ignores the callbacks, chains and groups in its message.

    Celery would never acknowledge a message that has one which it cannot run.
    """

    known_headers = ("task", "id", "argsrepr", "request_id", SENT_AT, UNKNOWN_TASK)

    def __init__(
        self, message: Any, *, headers: dict[str, Any], body: Any, decoded: bool, **options: Any
    ) -> None:
        args, kwargs, _ = body if decoded else message.payload
        known = {name: headers[name] for name in self.known_headers if name in headers}
        super().__init__(message, headers=known, body=(args, kwargs, {}), decoded=True, **options)
        self.request_dict[REPORTED] = task_events.are_wanted(self.eventer)

    def revoked(self) -> bool:
        """Note a revocation in the request and return False, so that the child cancels the call.

        Celery would only drop the message, and leave the row pending.
        """
        self.request_dict[REVOKED] = self.id in state.revoked
        return False

    def terminate(self, pool: Any, signal: Any = None) -> None:
        for request in remote_control.running(self.id) or [self]:
            if signal in _DEADLY:
                kill_child(request.worker_pid, ExitReason.REVOKED)
                if hasattr(pool, "terminate_task"):
                    pool.terminate_task(self.id)
            Request.terminate(request, pool, signal)

    def cancel(self, *args: Any, **kwargs: Any) -> None:
        kill_child(self.worker_pid, ExitReason.SHUTDOWN)
        super().cancel(*args, **kwargs)

    def on_timeout(self, soft: bool, timeout: float) -> None:
        if not soft:
            kill_child(self.worker_pid, ExitReason.TIMED_OUT)
        super().on_timeout(soft, timeout)


def _executor(node: str) -> Executor:
    return Executor(prefork.name_of(current_process(), node), Session())


def use_threads(executor: Callable[[str], Executor], per_connection: float) -> None:
    """Make the tasks run on this process's threads, instead of in prefork children.

    :param executor: takes the worker's name, and returns the executor for one attempt
    """
    KindTask.executor, KindTask.threads_per_connection = staticmethod(executor), per_connection


class KindTask(Task):
    """The Celery task that receives the messages for one operation.

    A message that names no stored call goes to the dead letter queue. Any other message may lead to
    several attempts. So the tracer runs once for each attempt, with the call's id as the task id,
    and not once for the message.
    """

    Request = OperationRequest
    is_operation = acks_late = acks_on_failure = ignore_result = True
    reject_on_worker_lost = send_events = False
    #: How many threads share each database connection; zero in a child of the prefork pool.
    threads_per_connection = 0.0
    executor: Any = staticmethod(_executor)

    @property
    def __trace__(self) -> Callable[..., Any]:
        return self._take

    @__trace__.setter
    def __trace__(self, tracer: Callable[..., Any]) -> None:
        self._tracer = tracer

    def run(self, /, *_: Any, **__: Any) -> Any:
        return self.request.get(_WORK)()

    def _take(self, task_id: str, args: Any, kwargs: Any, request: dict[str, Any]) -> Any:
        """Handle a message, and return a tracer's tuple: result, failure, run time and text."""
        try:
            (text,) = [] if kwargs else args
            id = uuid.UUID(text)
        except (ValueError, TypeError, AttributeError):
            return self._reject(task_id, request, "its arguments are not the id of an operation")
        try:
            with traces.unrecorded(), left_loop.hidden():
                outcome = self._deliver(id, request)
        except Exception as error:
            fields = {"operation_id": str(id), "kind": self.name, "reason": text_of(error)}
            log.exception("message_failed", extra=fields)
            outcome = None  # drop the message, since the dispatcher sends another
        if outcome is DeliveryOutcome.UNKNOWN:
            return self._reject(task_id, request, "there is no such operation of this kind")
        return None, None, 0.0, repr(outcome and outcome.value)

    def _deliver(self, id: uuid.UUID, request: dict[str, Any]) -> DeliveryOutcome | None:
        if request.get(REVOKED) and revoke(id):
            events.started(id, self.name)
            events.ended(id, DeliveryOutcome.CANCELLED.value)
            return DeliveryOutcome.CANCELLED
        if self.name == DEFER_UNKNOWN_KIND:
            return defer_unknown_kind(id, str(request.get(UNKNOWN_TASK)))
        kind, sent_at = registry.get(self.name), sent_at_of(request.get(SENT_AT))
        new_executor = partial(self.executor, request["hostname"])
        turn = pulling.Turn(kind, new_executor, partial(self._attempt, request))
        # Take further calls only if the message came through the operation's present queue. The
        # operation may have moved to a queue that this worker does not consume.
        is_at_home = request["delivery_info"].get("routing_key") == self.queue
        if not is_at_home or self._needs_message_per_attempt():
            return turn.only(id, sent_at, name_next=is_at_home)
        return turn.pull(id, sent_at, pulling.length_of_turn(kind, self.threads_per_connection))

    def _needs_message_per_attempt(self) -> bool:
        """Return whether a message may run only one call, instead of several due calls in a row.

        Remote control, ``task_received``, ``rate_limit`` and ``worker_max_tasks_per_child`` need
        that. They work in the main process, which sees only messages.
        """
        return bool(
            conf.WORKER_REMOTE_CONTROL
            or task_received.receivers
            or self.rate_limit
            or self.app.conf.worker_max_tasks_per_child
        )

    @traces.recorded_again()
    def _attempt(
        self, message: dict[str, Any], executor: Executor, claim: Claim
    ) -> DeliveryOutcome | None:
        outcome: DeliveryOutcome | None = None

        def work() -> str:
            nonlocal outcome
            # Allow ``get()``, because a handler may wait for a task that runs on the project's
            # ``celery worker``.
            with prefork.attempt(), allow_join_result():
                outcome = executor.attempt(claim)
            return outcome.value

        started, id = time.monotonic(), str(claim.id)
        if is_reported := message.get(REPORTED):
            events.started(claim.id, self.name)
        own = {
            "id": id,
            "args": [id],
            "argsrepr": repr([id]),
            "request_id": claim.row.request_id,
        }
        if is_followed := self._is_followed_by_receivers():
            # Don't claim the next call together with this attempt's commit. The project's
            # signal receivers run in between, and may be slow or cancel that call.
            claim.next_claim = None
        self._tracer(id, [id], {}, {**message, **own, _WORK: work})
        if is_followed:
            executor.session.clean_up()
        if is_reported:
            events.ended(
                claim.id, outcome.value if outcome else "error", time.monotonic() - started
            )
        return outcome

    def _is_followed_by_receivers(self) -> bool:
        """Return whether the tracer runs code of the project after the attempt."""
        return any(
            getattr(receiver, "__module__", None) not in _OWN_RECEIVERS
            for signal in _AFTER_TASK
            if signal.receivers
            for receiver in signal._live_receivers(self)
        )

    def _reject(self, task_id: str, message: dict[str, Any], why: str) -> Any:
        def work() -> None:
            raise Reject(why)

        return self._tracer(task_id, [], {}, {**message, _WORK: work})


def register(app: Celery) -> None:
    """Register a Celery task for each operation that ``sekali_worker`` runs."""
    tasks: dict[str, dict[str, Any]] = {DEFER_UNKNOWN_KIND: {}}
    for kind in registry.pulled_kinds():
        limits = {"soft_time_limit": kind.soft_time_limit, "time_limit": kind.time_limit}
        tasks[kind.name] = {"queue": PREFIX + kind.queue, **limits}
    for name, options in tasks.items():
        app.tasks.pop(name, None)  # an operation replaces a project's task of the same name
        app.register_task(type("KindTask", (KindTask,), {"name": name, **options}))


def remove_other_tasks(app: Celery) -> None:
    """Unregister the tasks that this worker must not run.

    Celery adds its built-in tasks and every ``shared_task`` to every application.
    """
    for name, task in list(app.tasks.items()):
        if not isinstance(task, KindTask):
            app.tasks.unregister(name)
