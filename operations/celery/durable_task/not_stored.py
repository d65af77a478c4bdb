"""The calls of a ``DurableTask`` that are left to Celery, and so are not durable."""

from collections.abc import Mapping
from typing import Any

from celery import signals
from django.db import connection

from operations.celery.caller import left_out
from operations.celery.calls.message import arguments_in
from operations.celery.tasks import declaration, durability

_durable_names: set[str] = set()


def why(task: Any, options: Mapping[str, Any]) -> str:
    """Return why this call of a ``DurableTask`` cannot be stored, or "" if it can."""
    queue = options["queue"]
    if durability.is_incompatible_library(task):
        return f"its library serializes it with {task.serializer}"
    if connection.vendor != "postgresql":
        return "the default database is not PostgreSQL"
    if options.get("chord"):
        return "it is in the header of a chord"
    if options.get("connection"):
        return "it names a broker connection"
    if options.get("serializer", task.serializer) != task.serializer:
        return "it has its own serializer"
    for index, name in enumerate(("time_limit", "soft_time_limit")):
        if options.get(name) and options[name] != declaration.time_limits(task)[index]:
            return "it has its own time limit"
    if queue is None:
        return "it is routed to an exchange"
    if declaration.kind_of(task, queue) is None:
        return f"the task lacks sekali={{'queues': [{queue!r}]}}"
    return ""


def watch(name: str) -> None:
    """Log a warning whenever a message for this task bypasses the task's ``apply_async()``."""
    if not _durable_names:
        signals.after_task_publish.connect(_on_publish)
    _durable_names.add(name)


def _on_publish(sender: str, body: Any, **_: Any) -> None:
    if left_out.is_accounted_for.get():
        return
    name, through = sender, left_out.LOOPS.get(sender, "send_task()")
    if sender in left_out.LOOPS:
        name = arguments_in(body)[1]["task"]["task"]
    if name in _durable_names:
        left_out.report(name, f"it is called through {through}")
