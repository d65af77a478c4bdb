"""The deadline for the current call to an external service, which covers all phases of the call."""

import math
import time
from contextlib import AbstractContextManager
from contextvars import ContextVar

_deadline: ContextVar[float] = ContextVar("sekali_call_deadline", default=math.inf)


def within(seconds: float) -> AbstractContextManager[object]:
    """Set a deadline for the block, which :func:`left` reports. An earlier outer deadline stays."""
    return _deadline.set(min(_deadline.get(), time.monotonic() + seconds))


def left() -> float:
    """Return the seconds until the deadline: 0 or less after it, and infinity without one."""
    return _deadline.get() - time.monotonic()
