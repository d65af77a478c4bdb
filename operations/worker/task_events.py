"""What Flower is told about attempts.

Celery would report messages, but a message leads to any number of attempts. So each attempt is
reported as a task of its own, under its operation's id. Only the main process has a connection for
events, and the others pass theirs to it through a pipe.
"""

import fcntl
import json
import os
import time
import uuid
from contextlib import suppress
from typing import Any

#: The event for an outcome or a state. Others leave the task's state as it is.
EVENTS = {
    "done": "task-succeeded",
    **dict.fromkeys(("retry", "deferred", "waiting", "pending"), "task-retried"),
    **dict.fromkeys(("refused", "dead", "error"), "task-failed"),
    "cancelled": "task-revoked",
}
#: Bytes. What does not fit while the main process is busy is dropped.
CAPACITY = 1 << 20


class AttemptEvents:
    def __init__(self) -> None:
        self._reader = self._writer = -1

    def open(self) -> None:
        """Call it in the process that consumes, before that forks."""
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._reader, False)
        os.set_blocking(self._writer, False)
        with suppress(AttributeError, OSError):  # only Linux can, and it may refuse
            fcntl.fcntl(self._writer, fcntl.F_SETPIPE_SZ, CAPACITY)

    def started(self, id: uuid.UUID, kind: str) -> None:
        self._note("task-started", id, name=kind)

    def ended(self, id: uuid.UUID, outcome: str, runtime: float = 0) -> None:
        if event := EVENTS.get(outcome):
            self._note(event, id, result=repr(outcome), runtime=runtime)

    def _note(self, event: str, id: uuid.UUID, **fields: Any) -> None:
        # A write of this size is never split, nor mixed with that of another process.
        line = json.dumps({"type": event, "uuid": str(id), "timestamp": time.time(), **fields})
        with suppress(OSError):  # full, or not open
            os.write(self._writer, f"{line}\n".encode())

    def forward(self, dispatcher: Any) -> None:
        """Hand what has been noted to Celery's dispatcher of events."""
        try:
            lines = os.read(self._reader, CAPACITY).splitlines()
        except OSError:
            return
        for event in map(json.loads, lines if are_wanted(dispatcher) else ()):
            type = event.pop("type")
            if name := event.pop("name", None):
                call = {"name": name, "args": repr([event["uuid"]]), "kwargs": "{}", "retries": 0}
                dispatcher.send("task-received", **event, **call)
            dispatcher.send(type, **event)


def are_wanted(dispatcher: Any) -> bool:
    """Flower can switch events on at any time. Without groups, all of them are sent."""
    return bool(dispatcher and dispatcher.enabled and "task" in (dispatcher.groups or {"task"}))


events = AttemptEvents()
