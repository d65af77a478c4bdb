"""Applies a task's ``autoretry_for`` to an error that was raised outside its function."""

from typing import Any, NoReturn

from celery.app.autoretry import add_autoretry_behaviour


def retry_if_listed(task: Any, error: Exception) -> NoReturn:
    """Raise what the task would raise if its function had raised the error.

    Celery's own wrapper decides, so the backoff and the limit of retries are the usual ones.
    """
    stand_in = _FailingTask(task, error)
    add_autoretry_behaviour(stand_in)
    stand_in.run()


class _FailingTask:
    """A proxy for the task whose ``run()`` only raises the error, for autoretry to wrap."""

    def __init__(self, task: Any, error: Exception) -> None:
        self._task, self._error = task, error

    def run(self) -> NoReturn:
        raise self._error

    def __getattr__(self, name: str) -> Any:
        # Hide the attributes that autoretry has set on the real task, so that it treats this proxy
        # as a new task.
        if name in ("_orig_run", "override_max_retries"):
            raise AttributeError(name)
        return getattr(self._task, name)
