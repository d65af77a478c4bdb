"""The deadline for the current call to an external service, which covers all phases of the call."""

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_deadline: ContextVar[float] = ContextVar("sekali_call_deadline", default=math.inf)


@contextmanager
def within(seconds: float) -> Iterator[None]:
    """Set a deadline for the block, which :func:`left` reports. An earlier outer deadline stays."""
    token = _deadline.set(min(_deadline.get(), time.monotonic() + seconds))
    try:
        yield
    finally:
        _deadline.reset(token)


def left() -> float:
    """Return the seconds until the deadline: 0 or less after it, and infinity without one."""
    return _deadline.get() - time.monotonic()
