"""A caller publishes its message before the row's ``due_at``. Only then can it count as lost.

That time is set when the call is stored. After a long transaction the caller therefore asks for
more, once for all its calls. What the dispatcher has taken over meanwhile, it leaves alone.
"""

import threading
import time
import uuid
from weakref import WeakValueDictionary

from operations.states import plain_calls
from sekali.conf import conf

#: The seconds that each further message of a transaction gets.
_EACH = 0.01


class _Unpublished(threading.local):
    def __init__(self) -> None:
        #: A rollback drops the callbacks that hold them.
        self.deadlines: WeakValueDictionary[uuid.UUID, Deadline] = WeakValueDictionary()


_unpublished = _Unpublished()


class Deadline:
    """Make it before the call is stored, and keep it until the message is published."""

    def __init__(self, id: uuid.UUID) -> None:
        self._id, self._is_ours = id, True
        self._extend_at = time.monotonic() + conf.SEKALI_LOST_MESSAGE_AGE / 2
        self._waiting = _unpublished.deadlines
        self._waiting[id] = self

    @property
    def is_near(self) -> bool:
        return time.monotonic() >= self._extend_at

    def extend(self) -> None:
        """Move the deadlines of all unpublished calls of this thread."""
        deadlines = dict(self._waiting)
        seconds = conf.SEKALI_LOST_MESSAGE_AGE + _EACH * len(deadlines)
        for deadline in deadlines.values():  # also if the statement fails
            deadline._extend_at = time.monotonic() + seconds / 2
        for id in deadlines.keys() - plain_calls.extend(deadlines, seconds):
            deadlines[id]._is_ours = False

    def take(self) -> bool:
        """Return whether the caller may publish the call, which it does next."""
        self._waiting.pop(self._id, None)
        return self._is_ours
