"""What the rest of Sekali must know about the kinds of ``operations.celery``."""

from collections.abc import Callable

#: Begins their names, which therefore never replace the task itself in a worker's registry.
CELERY_PREFIX = "celery:"
#: A time limit of so many seconds stands for none.
NO_LIMIT = 10**9
#: SQL for an attempt that called ``retry()`` without an exception, as a task that polls does.
IS_PLANNED_RETRY = (
    f"(outcome = 'retry' AND error_type = 'Retry' AND starts_with(kind, '{CELERY_PREFIX}'))"
)
#: Every dispatcher calls these in each round. A project without durable tasks has none.
DISPATCHER_STEPS: list[Callable[[], object]] = []
