"""Finds the options and leases of a worker's tasks that are written in the wrong place."""

import inspect
import sys
from collections.abc import Iterator
from typing import Any

from celery import Task
from django.core import checks

from locks.leases import marks
from operations.celery.tasks import declaration, durability
from operations.middleware import chain


def misplaced_options(app: Any) -> Iterator[checks.CheckMessage]:
    """Warn of options, leases and middleware that have no effect on a task.

    Only a worker runs this check, because system checks don't import the modules of tasks.
    """
    for name, task in sorted(app.tasks.items()):
        if name != task.name:
            continue  # an old name of a renamed task
        for option in _options_outside(task):
            yield checks.Warning(
                f"{name} has {option}= outside sekali=, where Sekali ignores it.",
                hint=f"Write sekali={{{option!r}: ...}}, unless your own code reads this keyword.",
                id="operations.W060",
            )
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


def _options_outside(task: Any) -> list[str]:
    """Return the decorator's keywords that are Sekali's options, and that no base class has.

    For example, ``expires`` is also Celery's, and a project's base class may have its ``unique``.
    """
    own, *bases = task.__class__.__mro__
    if not vars(own).get("_decorated"):  # a hand-written task class may use these names freely
        return []
    names = (vars(own).keys() & declaration.OPTIONS) - durability.own_options_of(task).keys()
    return sorted(name for name in names if not any(hasattr(base, name) for base in bases))


def _is_below_lease(task: Any) -> bool:
    """Whether the task's module has, under the task's name, a ``@leased`` around the task."""
    outermost = getattr(sys.modules.get(task.__module__), task.__name__, None)
    wrappers: Any = marks.of(outermost) if inspect.isfunction(outermost) else ()
    inner = (inspect.unwrap(each, stop=lambda one: isinstance(one, Task)) for each in wrappers)
    return any(isinstance(each, Task) and each.name == task.name for each in inner)
