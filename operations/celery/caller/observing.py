"""Shows a project's tests which tasks their code calls.

A call is judged by its task's options, because a test in eager mode or with the ``memory://``
broker stores nothing.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from celery import Task, signals
from celery.contrib.django.task import DjangoTask

from operations.celery.tasks import selection

#: The methods that call a task, each with its class. ``delay()`` uses the first.
METHODS = (
    (Task, "apply_async"),
    (Task, "apply"),
    (DjangoTask, "delay_on_commit"),
    (DjangoTask, "apply_async_on_commit"),
)


class Call(NamedTuple):
    name: str
    is_durable: bool
    #: A worker gets the call only after its caller's transaction has committed.
    waits_for_commit: bool


def call_of(task: Any, method: str) -> Call | None:
    """Describe what one of :data:`METHODS` sends, or return None if it only runs the function."""
    # In eager mode, a group or a chain calls ``apply()`` where it would have sent a message.
    if method == "apply" and not task.app.conf.task_always_eager:
        return None
    is_durable = selection.is_durable(task)
    is_transactional = is_durable and selection.is_switched_on(task, "transactional")
    return Call(task.name, is_durable, is_transactional or method.endswith("_on_commit"))


@contextmanager
def messages(receive: Callable[[Call], None]) -> Iterator[None]:
    """Report each message of this block. Only that shows a call of ``send_task()``."""

    def on_publish(sender: str, **_: Any) -> None:
        tasks = [app.tasks[sender] for app in selection.applications if sender in app.tasks]
        durable = next(filter(selection.is_durable, tasks), None)
        call = call_of(durable, "apply_async") if durable else None
        receive(call or Call(sender, is_durable=False, waits_for_commit=False))

    signals.before_task_publish.connect(on_publish)
    try:
        yield
    finally:
        signals.before_task_publish.disconnect(on_publish)
