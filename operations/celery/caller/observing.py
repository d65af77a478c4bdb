"""Shows a project's tests which tasks their code calls.

A call is judged by its task's options, because a test in eager mode or with the ``memory://``
broker stores nothing.
"""

from typing import Any, NamedTuple

from celery import Celery, Task
from celery.contrib.django.task import DjangoTask

from operations.celery.tasks import durability

#: The methods that call a task, each with its class. ``delay()`` uses the first.
METHODS = (
    (Task, "apply_async"),
    (Task, "apply"),
    (DjangoTask, "delay_on_commit"),
    (DjangoTask, "apply_async_on_commit"),
    (Celery, "send_task"),
)


class Call(NamedTuple):
    name: str
    is_durable: bool
    #: Whether workers get the call only after its caller's transaction has committed.
    waits_for_commit: bool


def call_of(method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Call | None:
    """Describe what one of :data:`METHODS` sends, or return None if it only runs the function."""
    if method == "send_task":
        return _call_by_name(args[1] if len(args) > 1 else kwargs.get("name", ""))
    task = args[0]
    # Count ``apply()`` as sending a call only in eager mode, where a group or a chain uses it
    # instead of a message. Otherwise ``apply()`` just runs the function.
    if method == "apply" and not task.app.conf.task_always_eager:
        return None
    return _call_of_task(task, is_on_commit=method.endswith("_on_commit"))


def _call_by_name(name: str) -> Call:
    tasks = [app.tasks[name] for app in durability.applications if name in app.tasks]
    durable = next(filter(durability.is_durable, tasks), None)
    return _call_of_task(durable) if durable else Call(name, False, waits_for_commit=False)


def _call_of_task(task: Any, *, is_on_commit: bool = False) -> Call:
    is_durable = durability.is_durable(task)
    is_transactional = is_durable and durability.is_switched_on(task, "transactional")
    return Call(task.name, is_durable, is_transactional or is_on_commit)
