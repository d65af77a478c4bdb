"""What Flower is told about attempts."""

import time
import uuid
import weakref
from collections.abc import Callable
from typing import Any

from operations.attempts import DeliveryOutcome

#: The event for an outcome. Other outcomes leave the task's state as it is.
EVENTS = {
    "done": "task-succeeded",
    **dict.fromkeys(("retry", "deferred", "waiting"), "task-retried"),
    **dict.fromkeys(("refused", "dead"), "task-failed"),
    "cancelled": "task-revoked",
}


class AttemptEvents:
    """Shows each attempt of a shared task as a task of its own.

    Only a thread can do that, since it is in the process that has Celery's dispatcher of events.
    """

    def __init__(self, request: Any) -> None:
        self._request, self._kind = weakref.ref(request), request.name
        #: The end of the task's first attempt is reported, so Celery must not report the task's.
        self.has_reported = False

    def report_end(self, id: uuid.UUID, outcome: DeliveryOutcome, started: float) -> None:
        self.has_reported = True
        if event := EVENTS.get(outcome.value):
            runtime = time.monotonic() - started
            self._send(event, uuid=str(id), result=repr(outcome.value), runtime=runtime)

    def report(
        self, attempt: Callable[[uuid.UUID], DeliveryOutcome], id: uuid.UUID
    ) -> DeliveryOutcome:
        """Make an attempt of which Celery knows nothing."""
        self._send("task-received", uuid=str(id), name=self._kind, args=repr([str(id)]), retries=0)
        self._send("task-started", uuid=str(id))
        started = time.monotonic()
        try:
            outcome = attempt(id)
        except Exception as error:
            self._send("task-failed", uuid=str(id), exception=type(error).__name__)
            raise
        self.report_end(id, outcome, started)
        return outcome

    def _send(self, event: str, **fields: Any) -> None:
        if request := self._request():
            request.eventer.send(event, **fields)  # another dispatcher after a lost connection
