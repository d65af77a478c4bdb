"""The base class of durable tasks that ``sekali_worker`` runs."""

from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

from celery.contrib.django.task import DjangoTask
from django.db import connection

from locks.cache import running_calls
from operations.celery.caller import call_path, control, hooks, left_out
from operations.celery.caller.results import DurableResult
from operations.celery.calls import routes, running
from operations.celery.durable_task import not_stored
from operations.celery.tasks import declaration, durability


class DurableTask(DjangoTask):
    """A Celery task whose calls are stored, and run by ``sekali_worker``::

        app = Celery("shop", task_cls="operations.celery.DurableTask")

    For one task, use ``@shared_task(base=DurableTask)``. The task option ``sekali`` takes options
    of :func:`operations.operation`, such as ``{"atomic": True}``; False leaves the task to Celery.
    ``apply_async()`` also takes the ``key``, ``scope`` and ``owner`` of :meth:`Enqueuer.using`.
    After :func:`make_durable`, ``celery worker`` runs the task instead.

    This class is deprecated in favour of :func:`make_durable`, and keeps working.
    """

    sekali: Any = None
    is_durable_task = True

    @classmethod
    def bind(cls, app: Any) -> Any:
        bound = super().bind(app)
        if cls.name and durability.is_durable(cls) and not durability.runs_on_celery_worker(cls):
            hooks.install()
            not_stored.watch(cls.name)
            control.extend_control(app)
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
        options |= {"task_id": task_id, "producer": producer, "shadow": shadow}
        options |= {"link": link, "link_error": link_error}
        call = partial(super().apply_async, args, kwargs)
        if durability.runs_on_celery_worker(self):
            return call(**options)
        running_calls.before_call()
        own = call_path.take_own_options(options)
        publishing: AbstractContextManager[None] = nullcontext()
        if self.app.conf.task_always_eager:
            left_out.report_ignored_key(self, own)
        elif durability.should_be_durable(self):
            run = running.run_of(task_id)
            if run and (
                run.is_in_retry or options.get("retries", 0) > run.request.get("retries", 0)
            ):
                return call_path.send(self, run.claim.kind, own, options, call)
            routed = routes.of_call(self, options, args, kwargs)
            if not (why := not_stored.why(self, routed)):
                kind = declaration.kind_of(self, routed["queue"])
                assert kind is not None
                return call_path.send(self, kind, own, options, call)
            left_out.refuse_key(self.name, own, why)
            left_out.report(self.name, why)
            publishing = left_out.accounted_for()
        with publishing:
            return call(**options)

    def _publishes_at_once(
        self, /, args: Any = None, kwargs: Any = None, *_: Any, **options: Any
    ) -> bool:
        """Return whether this call is left to Celery, and so must not be made before the commit."""
        if durability.runs_on_celery_worker(self):
            return False
        return bool(not_stored.why(self, routes.of_call(self, options, args, kwargs)))

    def AsyncResult(self, task_id: str, **kwargs: Any) -> Any:  # noqa: N802
        is_stored = durability.is_durable(self) and connection.vendor == "postgresql"
        if (
            self.app.conf.task_always_eager
            or not is_stored
            or durability.runs_on_celery_worker(self)
        ):
            return super().AsyncResult(task_id, **kwargs)
        return DurableResult(task_id, self.backend, self.name, self.app, **kwargs)

    @property
    def is_operation(self) -> bool:
        """Whether the task is running as the attempt at a stored call.

        ``sekali_worker`` then leaves the database connection and the time limits to that attempt.
        """
        return running.run_of(self.request.id) is not None
