"""How many messages a kind may have in the broker: about as many as workers take in a second.

Nothing can overtake a message in the broker, so the window is as small as the workers allow.
"""

import time
from dataclasses import dataclass, field

from operations.states.shared_sql import send_parameters
from sekali.conf import conf

#: Seconds for which the middle message of a queue may wait before the window shrinks.
LONGEST_WAIT = 0.5
#: Seconds without a backlog after which the workers' speed is no longer known.
FORGOTTEN_AFTER = 2.0


def _least() -> int:
    """A third stays for the dispatcher, or a stream of new operations would starve the backlog."""
    return int(min(conf.SEKALI_OWNER_WINDOW, (send_parameters()["burst"] + 1) * 3 // 2))


@dataclass
class Window:
    """The window of one kind, as one dispatcher has measured it."""

    size: int = field(default_factory=_least)
    #: The kind had more to send than the window allowed.
    is_full: bool = False
    _full_at: float = 0.0

    def shortage(self, in_broker: int) -> int:
        """By what factor the window and its refills fall short of the workers; 0: they do not."""
        if not self.is_full or in_broker >= self.size / 3:
            return 0
        return 2 if in_broker else 4

    def adapt(self, in_broker: int, waited: float) -> None:
        """Follow the workers' speed.

        :param waited: the median age of the messages in the broker, in seconds
        """
        size = self.size
        if waited > LONGEST_WAIT:
            size = min(size, int(in_broker * LONGEST_WAIT / waited))
        elif shortage := self.shortage(in_broker):
            size *= shortage
        elif time.monotonic() > self._full_at + FORGOTTEN_AFTER:
            size = 0
        self.size = max(_least(), min(size, conf.SEKALI_OWNER_WINDOW))

    def room(self, in_broker: int) -> int:
        """How many more messages fit. A nearly full window is not worth the statements."""
        room = self.size - in_broker
        return room if room >= self.size / 3 else 0

    def record(self, *, is_full: bool) -> None:
        self.is_full = is_full
        if is_full:
            self._full_at = time.monotonic()
