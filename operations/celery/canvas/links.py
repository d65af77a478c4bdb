"""Sends a task's link completely or not at all, even during an outage.

If half of a linked chord were sent, the rest would get another group id at the next try, and the
body would never run.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from celery.result import task_join_will_block

from operations.celery.caller import groups
from operations.celery.calls import publishing, report, signatures
from operations.celery.tasks import durability, missing


def check_servers(task: Any, link: Any) -> None:
    """Raise at once if a Redis that the link needs is down, before Celery begins its retries.

    Celery subscribes to the results of a group's members, even if they are ignored. Otherwise a
    durable call needs neither server.
    """
    if (types := _types_in(link)) & {"group", "chord"}:
        publishing.check_backend(task.backend, for_writing="chord" in types)
        return
    while tasks := signatures.tasks_of(link) if signatures.type_of(link) else None:
        link = tasks[0]
    called = task.app.tasks.get(link.get("task"))
    if called is None and missing.is_marked(task.app, signatures.options_of(link)):
        return
    if called is not None and durability.is_durable(called):
        return
    is_ignored = signatures.options_of(link).get("ignore_result", called and called.ignore_result)
    if not (is_ignored or task_join_will_block()):
        publishing.check_backend(task.backend)
    publishing.check_broker(task.app)


def _types_in(link: Any) -> set[str]:
    """Return the types of the canvases that a signature is made of."""
    if (own := signatures.type_of(link)) is None:
        return set()
    return {own}.union(*map(_types_in, signatures.tasks_of(link)))


@contextmanager
def all_or_none(backend: Any, on_drop: Callable[[int], object] | None = None) -> Iterator[None]:
    """Hold back the calls that the block makes, and drop them if a server can't be reached.

    Calls that are not durable, or that may be merged into another call, are not held back.

    :param on_drop: gets the number of dropped calls
    """
    with groups.as_group(None, is_lazy=False) as group:
        try:
            yield
        except Exception as error:
            if report.is_unreachable(backend, error):
                dropped = group.drop()
                if on_drop:
                    on_drop(dropped)
            raise
