"""Sends Celery's task events for attempts, so that Flower can show them.

Celery would report messages, but a message leads to any number of attempts. So each attempt is
reported as a task of its own, under its call's id. Only the main process has a connection for
events. The pool passes its events through a named pipe, which a spawned child can open too.
"""

import atexit
import fcntl
import json
import os
import shutil
import tempfile
import time
import uuid
from contextlib import suppress
from functools import cache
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

_path: str | None = None


def address() -> str | None:
    """Return the path of the main process's pipe, or None if no events were wanted so far."""
    return _path


def address_for(dispatcher: Any) -> str | None:
    """Return the path of the pipe if task events are on, which Flower can change at any time."""
    global _path
    if not _are_wanted(dispatcher):
        return None
    if _path is None:
        directory = tempfile.mkdtemp(prefix="sekali-events-")
        atexit.register(shutil.rmtree, directory, ignore_errors=True)
        os.mkfifo(_path := f"{directory}/pipe")
        with suppress(AttributeError, OSError):  # only Linux can resize a pipe, and it may fail
            fcntl.fcntl(_open(_path), fcntl.F_SETPIPE_SZ, CAPACITY)
    return _path


def _are_wanted(dispatcher: Any) -> bool:
    # A dispatcher without ``groups`` sends all events.
    return bool(dispatcher and dispatcher.enabled and "task" in (dispatcher.groups or {"task"}))


@cache
def _open(path: str) -> int:
    return os.open(path, os.O_RDWR | os.O_NONBLOCK)


def started(path: str | None, id: uuid.UUID, kind: str) -> None:
    if path:
        _note(path, "task-started", id, name=kind)


def ended(path: str | None, id: uuid.UUID, outcome: str, runtime: float = 0) -> None:
    if path and (event := EVENTS.get(outcome)):
        _note(path, event, id, result=repr(outcome), runtime=runtime)


def _note(path: str, event: str, id: uuid.UUID, **fields: Any) -> None:
    # No lock is needed: a write of this size to a pipe is never split, nor mixed with another
    # process's.
    line = json.dumps({"type": event, "uuid": str(id), "timestamp": time.time(), **fields})
    with suppress(OSError):  # drop the event if the pipe is full
        os.write(_open(path), f"{line}\n".encode())


def forward(dispatcher: Any) -> None:
    """Read the events from the pipe, and pass them to Celery's event dispatcher."""
    try:
        lines = os.read(_open(_path), CAPACITY).splitlines() if _path else []
    except OSError:
        return
    for event in map(json.loads, lines if _are_wanted(dispatcher) else ()):
        type = event.pop("type")
        if name := event.pop("name", None):
            call = {"name": name, "args": repr([event["uuid"]]), "kwargs": "{}", "retries": 0}
            dispatcher.send("task-received", **event, **call)
        dispatcher.send(type, **event)
