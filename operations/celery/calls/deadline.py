"""A caller publishes its message before the row's ``due_at``. Only then can it count as lost.

That time is set when the call is stored. After a long transaction the caller therefore asks for
more, once for all its calls. What the dispatcher has taken over meanwhile, it leaves alone.
"""

import threading
import time
import uuid
from weakref import WeakValueDictionary

from operations.database import array, fetch_all
from sekali.conf import conf

#: The seconds that each further message of a transaction gets.
_EACH = 0.01

#: A dispatcher that sends a call moves its ``sent_at``.
_EXTEND = """
UPDATE operations_operation
SET due_at = statement_timestamp() + %(seconds)s * interval '1 second'
WHERE id = ANY(ARRAY(
    SELECT id FROM operations_operation
    WHERE id = ANY(%(ids)s::uuid[]) AND (state = 'pending' AND sent_at <= created_at) IS TRUE
    FOR NO KEY UPDATE SKIP LOCKED
))
RETURNING id
"""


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

    def may_publish(self) -> bool:
        """Ask after the commit. Only a late call makes a query."""
        if time.monotonic() >= self._extend_at:
            self._extend_all()
        self._waiting.pop(self._id, None)
        return self._is_ours

    def _extend_all(self) -> None:
        deadlines = dict(self._waiting)
        seconds = conf.SEKALI_LOST_MESSAGE_AGE + _EACH * len(deadlines)
        for deadline in deadlines.values():  # also if the statement fails
            deadline._extend_at = time.monotonic() + seconds / 2
        rows = fetch_all(_EXTEND, {"ids": array(deadlines), "seconds": seconds})
        for id in deadlines.keys() - {row["id"] for row in rows}:
            deadlines[id]._is_ours = False
