"""Replaces Celery's step ``Control``, whose failure would keep the worker from working.

Remote control (``celery inspect``, ``celery control``, Flower) needs a mailbox. On RabbitMQ a
mailbox belongs to one connection. A second worker of the same name cannot have it, nor can a worker
that restarts while the old connection is still open.
"""

from collections.abc import Iterable, Iterator
from typing import Any

from celery.worker import control, pidbox
from celery.worker.consumer import control as stock
from celery.worker.control import Panel, control_command, inspect_command
from celery.worker.state import active_requests, requests, reserved_requests

from operations.observability import logs
from sekali.conf import conf

log = logs.get_logger(__name__)

#: Seconds until the mailbox is tried again.
RETRY_INTERVAL = 15.0
#: Commands that Celery counts as read-only, but that Sekali restricts. ``hello`` revokes tasks, and
#: the others write files or are slow.
_NOT_ONLY_READING = {"hello", "objgraph", "memdump", "memsample"}
#: The control commands that are always allowed, so that Flower can switch on the events for its
#: task list.
_EVENTS = {"enable_events", "disable_events"}


class _Mailbox(pidbox.Pidbox):
    def start(self, c: Any) -> None:
        """Listen for commands. If that fails, the worker works without, and tries again later."""
        try:
            super().start(c)
        except c.connection.channel_errors as error:
            log.warning("remote_control_unavailable", extra={"reason": str(error)})
            self.consumer = None
            c.timer.call_after(RETRY_INTERVAL, self._try_again, (c, c.connection))

    def _try_again(self, c: Any, connection: Any) -> None:
        if c.connection is connection and self.consumer is None:
            self.start(c)
            if self.consumer is not None:
                self.consumer.consume()


class Control(stock.Control):
    """Celery's bootstep for remote control, changed so that its failure stops no work."""

    def __init__(self, c: Any, **kwargs: Any) -> None:
        super().__init__(c, **kwargs)
        self.box = box = _Mailbox(c)
        self.start, self.stop, self.shutdown = box.start, box.stop, box.shutdown


def restrict() -> None:
    """Disable the commands that change the worker, unless ``SEKALI_WORKER_REMOTE_CONTROL`` is set.

    Anyone who can write to the broker can send commands.
    """
    inspect_command()(stats)
    control._find_requests_by_id = _find_requests
    if not conf.WORKER_REMOTE_CONTROL:
        for name, command in list(Panel.meta.items()):
            if name in _NOT_ONLY_READING or (command.type == "control" and name not in _EVENTS):
                control_command(name=name, alias=command.alias)(_refuse)


def _find_requests(ids: Iterable[str]) -> Iterator[Any]:
    """Yield the request for each task id, preferring one that is running.

    Celery's own lookup keeps one request for each id, so a duplicate message would hide a running
    attempt.
    """
    for id in ids:
        found = running(id) or _with_id(reserved_requests, id)
        if request := found[0] if found else requests.get(id):
            yield request


def running(id: str) -> list[Any]:
    """Return the started requests with this task id. Any of them may be making the attempt."""
    return _with_id(active_requests, id)


def _with_id(held: Any, id: str) -> list[Any]:
    # Copy the weak set's inner set, since only that can be copied atomically while other threads
    # change it.
    alive = (reference() for reference in held.data.copy())
    return [request for request in alive if request is not None and request.id == id]


def _refuse(_state: Any, **_: Any) -> dict[str, str]:
    return {"error": "Remote control is off. Set SEKALI_WORKER_REMOTE_CONTROL to allow it."}


def stats(state: Any, **_: Any) -> dict[str, Any]:
    """Return Celery's ``stats`` without the broker's options, which may contain passwords."""
    numbers: dict[str, Any] = state.consumer.controller.stats()
    if isinstance(numbers.get("broker"), dict):
        numbers["broker"] |= {"transport_options": {}, "alternates": []}
    return numbers
