"""Finds the options and leases of a worker's tasks that are written in the wrong place."""

import inspect
import sys
from collections.abc import Iterator
from typing import Any

from celery import Task
from django.core import checks

from locks.leases import marks
from operations.celery.checks import options_outside_sekali
from operations.celery.tasks import durability
from operations.middleware import chain


def misplaced_options(app: Any) -> Iterator[checks.CheckMessage]:
    """Warn of options, leases and middleware that have no effect on a task.

    A worker runs this check, because system checks don't import the modules of all tasks.
    """
    for name, task in sorted(app.tasks.items()):
        if name != task.name:
            continue  # an old name of a renamed task
        yield from options_outside_sekali(task, checks.WARNING)
        if _is_below_lease(task):
            yield checks.Warning(
                f"@leased is above the task decorator of {name}, so a worker takes no lease.",
                hint="Put @leased below @shared_task or @app.task.",
                id="operations.W061",
            )
    if chain.surrounds_attempts() and (names := _left_to_celery(app)):
        yield checks.Warning(
            "SEKALI_MIDDLEWARE skips tasks that are not durable. These tasks, and those that they "
            f"start, run without the caller's context, such as its tenant: {', '.join(names)}.",
            hint="Make them durable, or pass the context as an argument.",
            id="operations.W062",
        )


def _left_to_celery(app: Any) -> list[str]:
    tasks = filter(durability.is_of_project, app.tasks.values())
    return sorted({task.name for task in tasks if not durability.is_durable(task)})


def _is_below_lease(task: Any) -> bool:
    """Whether the task's module has, under the task's name, a ``@leased`` around the task."""
    outermost = getattr(sys.modules.get(task.__module__), task.__name__, None)
    wrappers: Any = marks.of(outermost) if inspect.isfunction(outermost) else ()
    inner = (inspect.unwrap(each, stop=lambda one: isinstance(one, Task)) for each in wrappers)
    return any(isinstance(each, Task) and each.name == task.name for each in inner)
