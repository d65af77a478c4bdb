"""Finds the options and leases of a worker's tasks that are written in the wrong place."""

from collections.abc import Iterator
from typing import Any

from django.core import checks

from operations.calling.middleware import chain
from operations.celery.tasks import durability, mistakes


def misplaced_options(app: Any) -> Iterator[checks.CheckMessage]:
    """Warn of options, leases and middleware that have no effect on a task.

    A worker runs this check, because system checks don't import the modules of all tasks.
    """
    for name, task in sorted(app.tasks.items()):
        if name != task.name:
            continue  # an old name of a renamed task
        yield from mistakes.of_task(task)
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
