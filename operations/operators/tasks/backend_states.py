"""Reads the states of calls in Celery's result backend, for ``sekali calls list --results``.

A restore of the database leaves a backend such as Redis as it was. The backend can therefore tell
which of the restored calls have run since the backup.
"""

from typing import Any

from celery.backends.base import DisabledBackend
from django.core.management.base import OutputWrapper

from operations.celery.calls import report
from operations.celery.tasks import declaration
from operations.formats import celery_kinds
from operations.models import Operation

UNKNOWN = "unknown"


class BackendStates:
    """Asks about one call at a time, and stops asking a backend that is unreachable."""

    def __init__(self, stderr: OutputWrapper) -> None:
        self._stderr = stderr
        self._unreachable: set[Any] = set()

    def state_of(self, call: Operation) -> str | None:
        """Return a state such as ``SUCCESS``, or None if the call has no result backend."""
        if not celery_kinds.is_task(call.kind):
            return None
        task = declaration.tasks.get(call.kind)
        if task is None or task.backend in self._unreachable:
            return UNKNOWN
        if isinstance(task.backend, DisabledBackend):
            return None
        try:
            return str(task.backend.get_state(call.task_id))
        except Exception as error:  # noqa: BLE001  (each backend has its own)
            if report.is_unreachable(task.backend, error):
                self._unreachable.add(task.backend)
            self._stderr.write(f"The result backend has raised {type(error).__name__}.", str)
            return UNKNOWN
