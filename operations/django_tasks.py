"""A backend for ``django.tasks``, and for its backport ``django-tasks`` on Django 5.2."""

import uuid
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache, partial
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.signing import BadSignature, Signer
from django.db import transaction
from django.utils import timezone
from django.utils.module_loading import import_string

from operations.definitions import Kind, invocation
from operations.definitions.hidden_parameters import Parameters
from operations.engine.attempts import soft_time_limit
from operations.engine.definitions.registration import register
from operations.engine.enqueueing import Enqueuer
from operations.errors import BadPayload, ClaimLost, NotReady
from operations.formats.choices import Outcome, State
from operations.models import Attempt, Operation
from operations.observability import tracebacks
from operations.observability.process_exits import stops_process
from operations.observability.redaction import HIDDEN
from operations.observability.stored_text import TRACEBACK_LIMIT, storable
from operations.running.attempts.claim import Claim
from operations.running.attempts.endings import ending_of
from operations.store.database import patiently
from operations.store.ending.ending_types import Dead, Refusal
from sekali.annotations import signature_of
from sekali.conf import conf

_PACKAGE = "django.tasks" if find_spec("django.tasks") else "django_tasks"
base, backends, exceptions, signals = (
    import_module(f"{_PACKAGE}.{name}")
    for name in ("base", "backends.base", "exceptions", "signals")
)
normalize_json = import_module(
    "django.utils.json" if _PACKAGE == "django.tasks" else "django_tasks.utils"
).normalize_json

Status = base.TaskResultStatus
_STATUS: dict[str, Any] = {
    State.PENDING: Status.READY,
    State.RUNNING: Status.RUNNING,
    State.DONE: Status.SUCCESSFUL,
}
#: The exception class to report if the task raised none, as when it was cancelled or its worker was
#: killed.
_NO_EXCEPTION = "operations.errors.OperationFailed"


class Backend(backends.BaseTaskBackend):  # type: ignore[misc, name-defined]
    """Runs Django's ``@task`` functions as operations::

        TASKS = {"default": {"BACKEND": "operations.django_tasks.Backend"}}

    ``OPTIONS`` takes the options of :func:`operations.operation`. Unless they say otherwise, a task
    has no transaction and no retries. It runs again after its worker is lost only with ``atomic``,
    ``max_retries`` or ``rerun_lost``.

    All tasks in one of the ``QUEUES`` share one operation, ``tasks.<alias>.<queue>``. That is
    because a worker must know its operations when it starts, while a task may be defined in any
    module.
    """

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True
    #: Tells ``operations.apps`` to instantiate this backend, or a subclass, at start-up.
    declares_kinds = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        self._prefix = f"tasks.{alias}."
        options: Any = {"atomic": False, "max_retries": 0}
        options |= {name.lower(): value for name, value in self.options.items()}
        if options["max_retries"]:
            options.setdefault("autoretry_for", [Exception])
        reruns_lost = options.pop("rerun_lost", bool(options["atomic"] or options["max_retries"]))
        if not isinstance(reruns_lost, bool):
            raise ImproperlyConfigured(
                f"TASKS[{alias!r}]: rerun_lost takes True or False, not {reruns_lost!r}."
            )
        # Register with ``again=True``, since Django creates an instance for each thread, and new
        # ones when a test changes TASKS.
        self._kinds: dict[str, Kind] = {
            queue: register(
                self._prefix + queue,
                self._run,
                None,
                {"queue": queue} | options,
                again=True,
                reruns_lost=reruns_lost,
                shown=partial(_shown, frozenset(options.get("personal", ()))),
            )
            for queue in sorted(self.queues) or ["default"]
        }

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        """Store the call in the caller's transaction, and return its ``TaskResult``."""
        self.validate_task(task)
        run_after = task.run_after
        if run_after is not None and timezone.is_naive(run_after):  # USE_TZ is off
            run_after = timezone.make_aware(run_after)
        call = {
            "task": task.module_path,
            "args": normalize_json(args),
            "kwargs": normalize_json(kwargs),
            "queue_name": task.queue_name,
            "takes_context": task.takes_context,
        }
        if not _is_declared(task.func):
            call["signature"] = Signer(salt=__name__).signature(task.module_path)
        enqueuer: Any = Enqueuer(self._kinds[task.queue_name if self.queues else "default"])
        handle = enqueuer.using(priority=int(task.priority), run_after=run_after).enqueue(**call)
        row = Operation(id=handle.id, state=State.PENDING, created_at=handle.created_at)
        result = self._result(task, call, row)
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> Any:
        """Return the ``TaskResult``. Refused, dead and cancelled calls are ``FAILED``."""
        rows = Operation.objects.using("default").filter(kind__startswith=self._prefix)
        try:
            row = rows.get(pk=uuid.UUID(str(result_id)))
        except ValueError, Operation.DoesNotExist:
            raise exceptions.TaskResultDoesNotExist(result_id) from None
        call = invocation.load(next(iter(self._kinds.values())), row)
        found = import_string(call["task"])
        # Copy the imported task, or build a new one. After ``other_name = task(function)``, the
        # stored path leads to the bare function.
        make: Any = partial(replace, found) if type(found) is self.task_class else self.task_class
        task = make(
            func=getattr(found, "func", found),
            priority=row.priority,
            backend=self.alias,
            queue_name=call["queue_name"],
            run_after=row.run_after,
            takes_context=call["takes_context"],
        )
        return self._result(task, call, row)

    def _result(self, task: Any, call: dict[str, Any], row: Operation) -> Any:
        history = Attempt.objects.using("default").filter(operation=row.pk).order_by("epoch")
        runs = list(history.filter(epoch__lte=row.epoch)) if row.epoch else []
        attempts = [run for run in runs if not run.is_interruption]
        workers = {attempt.epoch: attempt.worker for attempt in attempts}
        if row.state == State.RUNNING and row.epoch:
            workers[row.epoch] = row.claimed_by
        errors = [_error_of(attempt) for attempt in attempts if attempt.outcome != Outcome.DONE]
        if row.state not in _STATUS and not errors:
            why = f"The operation ended as {row.state}."
            errors = [base.TaskError(exception_class_path=_NO_EXCEPTION, traceback=why)]
        result = base.TaskResult(
            task=task,
            id=str(row.pk),
            status=_STATUS.get(row.state, Status.FAILED),
            enqueued_at=row.created_at,
            started_at=runs[0].started_at if runs else row.started_at,
            last_attempted_at=row.started_at,
            finished_at=row.finished_at,
            args=call["args"],
            kwargs=call["kwargs"],
            backend=self.alias,
            errors=errors,
            worker_ids=list(workers.values()),
        )
        return _with_value(result, row.result)

    def _run(
        self,
        claim: Claim,
        task: str,
        args: Any,
        kwargs: Any,
        queue_name: str,
        takes_context: bool,
        signature: str = "",
    ) -> Any:
        try:
            result = self.get_result(str(claim.id))
        except ImportError as error:  # try again later, since a deploy may be under way
            why = f"This worker of queue {queue_name} cannot import {task}: {error}"
            raise NotReady(conf.SEKALI_PARK_DELAY, why) from error
        # Run only a declared task, or a path that enqueue() has signed. Operators can edit a dead
        # letter's payload, which must not let them call an arbitrary function.
        if not _is_declared(result.task.func):
            try:
                Signer(salt=__name__).unsign(f"{task}:{signature}")
            except BadSignature:
                raise BadPayload(f"{task} is not a task.") from None
        signals.task_started.send(type(self), task_result=result)
        context = [base.TaskContext(task_result=result)] if takes_context else []
        try:
            claim.function = result.task.func
            value = claim.result_of(result.task.func(*context, *args, **kwargs))
            value = invocation.encode_result(normalize_json(value))
        except ClaimLost, NotReady:
            raise
        except BaseException as error:
            if stops_process(error):
                raise  # the call counts as lost
            claim.details["error"] = stored = {
                "exception_class_path": f"{type(error).__module__}.{type(error).__qualname__}",
                "traceback": storable(tracebacks.formatted(error))[-TRACEBACK_LIMIT:],
            }
            if isinstance(ending_of(error, claim), Dead | Refusal):
                result.errors.append(base.TaskError(**stored))
                # Send the signal inside ``except``, so that Django logs the traceback.
                self._finished(result, Status.FAILED)
            raise
        self._succeed(claim, result, value)
        return value

    def _succeed(self, claim: Claim, result: Any, value: Any) -> None:
        announce = partial(self._finished, result, Status.SUCCESSFUL, value)

        def finish() -> None:
            with claim.fenced():
                claim.finish(value)
                transaction.on_commit(announce)

        if claim.kind.atomic:
            transaction.on_commit(announce)
        else:
            # Keep trying to store the result. The task has succeeded, even if its idle database
            # connection was dropped meanwhile.
            with soft_time_limit.postponed():
                patiently(finish)

    def _finished(self, result: Any, status: Any, value: Any = None) -> None:
        ended = replace(result, status=status, finished_at=timezone.now())
        signals.task_finished.send_robust(type(self), task_result=_with_value(ended, value))


def _shown(
    personal: frozenset[str], call: dict[str, Any], *, with_personal: bool = False
) -> dict[str, Any]:
    """Return the payload for display, with sensitive arguments hidden.

    The task's function is imported to learn the arguments' names. If that fails, all are hidden.
    """
    seen = {"args": HIDDEN, "kwargs": HIDDEN}
    with suppress(Exception):  # the module may be gone or broken, and the payload edited
        found = import_string(call["task"])
        parameters = _parameters(getattr(found, "func", found))
        skipped = int(call["takes_context"])
        seen = parameters.without_hidden((), [None] * skipped + call["args"], call["kwargs"])
        seen["args"] = seen["args"][skipped:]
    return call | seen | dict.fromkeys(() if with_personal else personal & call.keys(), HIDDEN)


@lru_cache(maxsize=1000)
def _parameters(function: Any) -> Parameters:
    return Parameters(function, signature_of(function))


def _is_declared(function: Any) -> bool:
    """Return whether the function's own module has a task for it, under any name."""
    values = list(vars(import_module(function.__module__)).values())
    # Use type(), because isinstance() would evaluate the module's lazy objects.
    return any(issubclass(type(one), base.Task) and one.func is function for one in values)


def _error_of(attempt: Attempt) -> Any:
    other = {"exception_class_path": _NO_EXCEPTION, "traceback": attempt.message}
    return base.TaskError(**(attempt.details or {}).get("error", other))


def _with_value(result: Any, value: Any) -> Any:
    # TaskResult has no public way to set the return value; Django's own backends do the same.
    object.__setattr__(result, "_return_value", value)
    return result
