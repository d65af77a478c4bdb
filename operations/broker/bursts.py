"""Publishes the messages of new operations: at once, or in groups for a long loop of ``enqueue``.

A round trip to the broker for each message would slow such a loop by a third. The operations are
committed, so if the process dies before a group is sent, the dispatcher finds its messages lost.
"""

import contextvars
import multiprocessing
import os
import threading
import time

from operations.broker.selection import get_broker
from operations.observability import logs
from operations.states import Envelope

log = logs.get_logger(__name__)

#: So many messages of a burst are published at once.
AT_ONCE = 100
#: A pause of so many seconds ends a burst.
GAP = 0.01
#: Seconds between two groups.
INTERVAL = 0.02

_current = threading.local()
_FIRST_PID = os.getpid()


def publish(envelope: Envelope) -> None:
    """Publish the message of a committed operation. After an error the dispatcher sends it."""
    if not _will_wait_for_threads():
        _send([envelope])
        return
    request_id = logs.current("request_id")
    burst = getattr(_current, "burst", None)
    if burst is None or burst.request_id != request_id or burst.is_over:
        burst = _current.burst = _Burst(request_id)
    burst.add(envelope)
    burst.ends = time.monotonic() + GAP


def _will_wait_for_threads() -> bool:
    """The children of a pool end without waiting, and so does Python once it has begun to exit."""
    is_child = os.getpid() != _FIRST_PID or multiprocessing.parent_process()
    return not is_child and threading.main_thread().is_alive()


class _Burst:
    """The messages that one thread publishes in quick succession."""

    def __init__(self, request_id: str) -> None:
        self.request_id, self.ends = request_id, 0.0
        self._count = 0
        #: A thread runs as long as there are any.
        self._held: list[Envelope] = []
        self._lock = threading.Lock()

    @property
    def is_over(self) -> bool:
        """Not while it holds messages, since those of the next burst would overtake them."""
        return time.monotonic() > self.ends and not self._held

    def add(self, envelope: Envelope) -> None:
        self._count += 1
        with self._lock:
            if self._count > AT_ONCE and (self._held or self._start_thread()):
                self._held.append(envelope)
                return
        _send([envelope])

    def _start_thread(self) -> bool:
        run = contextvars.copy_context().run
        try:
            # No daemon, so that Python waits for the last group before it exits.
            threading.Thread(target=run, args=[self._send_held], daemon=False).start()
        except RuntimeError:  # too many threads
            return False
        return True

    def _send_held(self) -> None:
        while True:
            time.sleep(INTERVAL)
            group = self._held.copy()
            _send(group)
            with self._lock:
                del self._held[: len(group)]
                if not self._held:
                    return


def _send(envelopes: list[Envelope]) -> None:
    try:
        get_broker().try_publish_all(envelopes)
    except Exception:
        log.exception("message_not_published", extra={"operation_id": str(envelopes[0].id)})
