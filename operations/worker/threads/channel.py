"""What a process tells its supervisor."""

import enum
import os
import threading
from multiprocessing.connection import Connection

from operations.states.claimed_row import ClaimedRow


class News(enum.Enum):
    #: Its threads still get their turns.
    ALIVE = enum.auto()
    #: It takes messages.
    READY = enum.auto()
    #: It should be replaced, but takes messages until the supervisor stops it.
    WORN = enum.auto()
    #: It takes no more, and ends when its attempts have ended.
    RETIRING = enum.auto()


class Channel:
    def __init__(self, pipe: Connection) -> None:
        self._pipe, self._lock = pipe, threading.Lock()

    def tell(self, news: News | ClaimedRow) -> None:
        """
        :param news: a claim asks for a process in which its attempt runs alone
        """
        try:
            with self._lock:
                self._pipe.send(news)
        except OSError:  # nobody would replace or stop this process any more
            os._exit(1)
