"""What a process of ``sekali_worker --threads`` tells its supervisor, through a pipe."""

import enum
import os
import threading
from multiprocessing.connection import Connection

from operations.states.claimed_row import ClaimedRow


class News(enum.Enum):
    #: The process is not frozen: its threads still get to run.
    ALIVE = enum.auto()
    #: The process has begun to take messages.
    READY = enum.auto()
    #: The process should be replaced, but takes messages until the supervisor stops it.
    WORN = enum.auto()
    #: The process takes no more messages, and exits when its attempts have ended.
    RETIRING = enum.auto()
    #: The process's event loop keeps failing, so the whole worker must exit.
    FAILING = enum.auto()


class Channel:
    def __init__(self, pipe: Connection) -> None:
        self._pipe, self._lock = pipe, threading.Lock()

    def tell(self, news: News | ClaimedRow) -> None:
        """Send news to the supervisor, or a claimed call that must run in a process of its own."""
        try:
            with self._lock:
                self._pipe.send(news)
        except OSError:  # the supervisor is gone, so nobody would replace or stop this process
            os._exit(1)
