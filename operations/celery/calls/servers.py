"""Runs the dispatcher's steps that need an application's broker or its result backend."""

from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from celery import current_app

from operations.celery.calls import addresses
from operations.running.dispatch import helper_threads

BROKER, BACKEND, BOTH = "the broker", "the result backend", "the broker and the result backend"


def run[T](servers: str, step: Callable[[], T]) -> T | None:
    """Call ``helper_threads.run()``, and give the step this thread's current application."""
    set_current = current_app.set_current

    def with_current_app() -> T:
        set_current()
        return step()

    return helper_threads.run(servers, with_current_app)


def run_by_app[T](
    servers: str, step: Callable[[list[T]], object], work: Iterable[tuple[Any, T]]
) -> None:
    """Group the items by their task's Celery application, and call ``step`` with each group.

    Each application may have its own broker and result backend.

    :param work: pairs of a task and an item
    """
    items = defaultdict(list)
    for task, item in work:
        items[task.app].append(item)
    for app, own in items.items():
        run(f"{servers} of {app.main} ({addresses.address_of(app)})", partial(step, own))
