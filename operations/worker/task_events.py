"""Sends Celery's task events for attempts, so that Flower can show them.

Celery would report messages, but a message leads to any number of attempts. So each attempt is
reported as a task of its own, under its call's id. Only the main process has a connection for
events, and the children pass their events to it through a pipe.
"""

import fcntl
import json
import os
import time
import uuid
from contextlib import suppress
from typing import Any

#: The event for each outcome of an attempt or state of a call. Any other value sends no event.
EVENTS = {
    "done": "task-succeeded",
    **dict.fromkeys(("retry", "deferred", "waiting", "pending"), "task-retried"),
    **dict.fromkeys(("refused", "dead", "error"), "task-failed"),
    "cancelled": "task-revoked",
}
#: The pipe's size in bytes. Events that don't fit while the main process is busy are dropped.
CAPACITY = 1 << 20


class AttemptEvents:
    def __init__(self) -> None:
        self._reader = self._writer = -1

    def open(self) -> None:
        """Create the pipe. Call this in the process that consumes messages, before it forks."""
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._reader, False)
        os.set_blocking(self._writer, False)
        with suppress(AttributeError, OSError):  # only Linux can resize a pipe, and it may fail
            fcntl.fcntl(self._writer, fcntl.F_SETPIPE_SZ, CAPACITY)

    def started(self, id: uuid.UUID, kind: str) -> None:
        self._note("task-started", id, name=kind)

    def ended(self, id: uuid.UUID, outcome: str, runtime: float = 0) -> None:
        if event := EVENTS.get(outcome):
            self._note(event, id, result=repr(outcome), runtime=runtime)

    def _note(self, event: str, id: uuid.UUID, **fields: Any) -> None:
        # No lock is needed: a write of this size to a pipe is never split, nor mixed with another
        # process's.
        line = json.dumps({"type": event, "uuid": str(id), "timestamp": time.time(), **fields})
        with suppress(OSError):  # drop the event if the pipe is full or not open
            os.write(self._writer, f"{line}\n".encode())

    def forward(self, dispatcher: Any) -> None:
        """Read the events from the pipe, and pass them to Celery's event dispatcher."""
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
    """Return whether task events are switched on, which Flower can change at any time.

    A dispatcher without ``groups`` sends all events.
    """
    return bool(dispatcher and dispatcher.enabled and "task" in (dispatcher.groups or {"task"}))


events = AttemptEvents()
