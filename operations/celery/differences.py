"""What would differ for one task, beyond what differs for all."""

import inspect
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from operations.celery import declaration
from operations.celery.task import DurableTask


def describe(task: Any) -> dict[str, Any]:
    return {
        "name": task.name,
        "durable": isinstance(task, DurableTask) and declaration.is_durable(task),
        "queue": declaration.own_queue(task),
        "differences": [*declaration.problems_with(task), *_differences(task)],
    }


def _differences(task: Any) -> Iterator[str]:
    if not isinstance(task, DurableTask) and type(task).__base__ is not task.app.Task:
        yield f"its base class {type(task).__mro__[1].__name__} must inherit from DurableTask."
    if not (task.acks_late and task.reject_on_worker_lost):
        yield "it runs again if its worker dies."
    if declaration.time_limits(task)[0]:
        yield "it runs again after its time_limit."
    if task.rate_limit:
        yield f"rate_limit {task.rate_limit} counts for all workers together."
    if task.Request != "celery.worker.request:Request":
        yield "its Request class is not used."
    with suppress(OSError, TypeError):  # it has no source
        source = inspect.getsource(getattr(task, "_orig_run", task.run))
        if re.search(r"\b(chord|send_task)\(|\.(starmap|chunks)\(", source):
            yield "chord headers, send_task(), starmap() and chunks() still need a Celery worker."
