"""What the rest of Sekali must know about the kinds of ``operations.celery``."""

#: Begins their names, which therefore never replace the task itself in a worker's registry.
CELERY_PREFIX = "celery:"
#: The control of a queue is named by this and the queue. No kind has a space in its name.
QUEUE_CONTROL = "queue "
#: The error type of an attempt that called ``retry()`` without having an error.
PLANNED_RETRY = "Retry"
#: SQL for an attempt that called ``retry()`` without an exception, as a task that polls does.
IS_PLANNED_RETRY = (
    f"(outcome = 'retry' AND error_type = '{PLANNED_RETRY}' "
    f"AND starts_with(kind, '{CELERY_PREFIX}'))"
)
#: Matches the keys that Sekali itself gives to links, callbacks and the bodies of chords.
FOLLOW_UP_KEY = "[0-9a-f-]{36}:[0-9a-f]{12}"


def is_task(kind: str) -> bool:
    """Whether a stored name is that of a Celery task. Where there is a ``Kind``, ask its ``task``.

    Rows outlive code, and a process may not have imported a task, so this needs no registry.
    """
    return kind.startswith(CELERY_PREFIX)


def task_name(kind: str) -> str:
    """Return the name that Celery has for a kind. An operation's name stays as it is."""
    return kind.removeprefix(CELERY_PREFIX)


def of_task(name: str) -> str:
    """Return the name of a task's kind, or the same for a pattern of names."""
    return CELERY_PREFIX + name
