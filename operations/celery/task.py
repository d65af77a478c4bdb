"""The base class of durable tasks."""

from contextlib import AbstractContextManager, nullcontext
from datetime import UTC, datetime
from functools import partial
from typing import Any

from celery.contrib.django.task import DjangoTask
from django.db import connection
from uuid_utils.compat import uuid7

from operations.celery import blocking, calls, declaration, left_out, revoking, running
from operations.celery.results import DurableResult
from operations.enqueueing import Enqueuer

_OWN_OPTIONS = ["key", "scope", "owner"]


class DurableTask(DjangoTask):
    """A Celery task whose calls are stored as operations, and run by ``sekali_worker``::

        app = Celery("shop", task_cls="operations.celery.DurableTask")

    For one task, use ``@shared_task(base=DurableTask)``. The task option ``sekali`` takes options
    of :func:`operations.operation`, such as ``{"atomic": True}``; False leaves the task to Celery.
    ``apply_async()`` also takes the ``key``, ``scope`` and ``owner`` of :meth:`Enqueuer.using`.
    """

    sekali: Any = None

    @classmethod
    def bind(cls, app: Any) -> Any:
        bound = super().bind(app)
        if cls.name and declaration.is_durable(cls):
            left_out.watch(cls.name)
            revoking.extend_control(app)
        return bound

    def apply_async(
        self,
        args: Any = None,
        kwargs: Any = None,
        task_id: Any = None,
        producer: Any = None,
        link: Any = None,
        link_error: Any = None,
        shadow: Any = None,
        **options: Any,
    ) -> Any:
        own = {name: options.pop(name) for name in _OWN_OPTIONS if name in options}
        options |= {"link": link, "link_error": link_error, "shadow": shadow}
        publishing: AbstractContextManager[None] = nullcontext()
        if declaration.should_be_durable(self) and not self.app.conf.task_always_eager:
            call = args or (), kwargs or {}
            given = {"ignore_result": self.ignore_result, **self._get_exec_options(), **options}
            routed = declaration.route(self, given, *call)
            run = _run_of(self, task_id)
            if run and routed.get("retries", 0) > run.request.get("retries", 0):
                return _retry(run, *call, routed)
            if not (why := calls.why_left_to_celery(self, routed)):
                return _store(self, task_id, *call, routed, own)
            if own.get("key") is not None:
                raise ValueError(f"This call of {self.name} cannot have a key, since {why}.")
            left_out.report(self.name, why)
            publishing = left_out.accounted_for()
        with publishing:
            return super().apply_async(args, kwargs, task_id=task_id, producer=producer, **options)

    def AsyncResult(self, task_id: str, **kwargs: Any) -> Any:  # noqa: N802
        is_stored = declaration.is_durable(self) and connection.vendor == "postgresql"
        if self.app.conf.task_always_eager or not is_stored:
            return super().AsyncResult(task_id, **kwargs)
        return DurableResult(task_id, task_name=self.name, app=self.app, **kwargs)

    def update_state(
        self, task_id: Any = None, state: str | None = None, meta: Any = None, **kwargs: Any
    ) -> None:
        if run := _run_of(self, task_id or self.request.id):
            run.report(state, meta)
        super().update_state(task_id, state, meta, **kwargs)

    @property
    def is_operation(self) -> bool:
        """Tells the worker that an attempt is running, whose connection and limits it manages."""
        return _run_of(self, self.request.id) is not None


def _run_of(task: Any, task_id: Any) -> running.Run | None:
    run = running.current.get()
    return run if run and run.task.name == task.name and run.request["id"] == task_id else None


def _call(task: Any, id: str, args: Any, kwargs: Any, options: dict[str, Any]) -> calls.Call:
    """Prepare the arguments as ``Task.apply_async`` does."""
    if task.typing and hasattr(task, "__header__"):
        task.__header__(*args, **kwargs)
    options["shadow"] = options.get("shadow") or task.shadow_name(args, kwargs, options)
    if dump := getattr(task, "_dump_pydantic_arguments", None):
        args, kwargs = dump(args, kwargs)
    return calls.Call(task, id, args, kwargs, options)


def _store(
    task: Any, task_id: Any, args: Any, kwargs: Any, options: dict[str, Any], own: dict[str, Any]
) -> Any:
    kind, id = declaration.kind_of(task, options["queue"]), uuid7()
    assert kind is not None
    columns = {"id": id, "request_id": calls.request_id_of(str(task_id)) if task_id else ""}
    call = _call(task, str(task_id or id), args, kwargs, options)
    enqueuer: Any = Enqueuer(kind, columns).using(
        run_after=call.time("eta"), expires=call.time("expires"), priority=call.rank(), **own
    )
    handle = blocking.query(partial(enqueuer.enqueue, **call.payload()))
    call.announce()
    # A key or ``unique`` may have led to an earlier operation.
    result = task.AsyncResult(str(task_id if task_id and handle.id == id else handle.id))
    result.ignored = options.get("ignore_result")
    if options.get("add_to_parent", True) and (parent := task.app.current_worker_task):
        parent.add_trail(result)
    return result


def _retry(run: running.Run, args: Any, kwargs: Any, options: dict[str, Any]) -> Any:
    """``retry()`` sends the task again. Here that becomes the operation's next attempt."""
    call = _call(run.task, run.request["id"], args, kwargs, options)
    eta = call.time("eta")
    run.next_call = call.payload()
    run.delay = max((eta - datetime.now(UTC)).total_seconds(), 0) if eta else 0
    call.announce()
    return run.task.AsyncResult(run.request["id"])
