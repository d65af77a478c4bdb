"""A time limit that interrupts the test's own code, as Celery's soft time limit does."""

import gc
import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest


class OutOfTimeError(Exception):
    """Raised in the middle of the code that runs when the time is over."""


@contextmanager
def interrupted_after(seconds: float) -> Iterator[None]:
    """Raise :class:`OutOfTimeError` in the block, and fail unless the block lets it pass."""

    def interrupt(*_: object) -> None:
        raise OutOfTimeError

    before = signal.signal(signal.SIGUSR1, interrupt)
    timer = threading.Timer(seconds, os.kill, (os.getpid(), signal.SIGUSR1))
    gc.disable()  # Python would swallow the error if it arrived in a finalizer of old garbage
    try:
        with pytest.raises(OutOfTimeError):
            timer.start()
            yield
    finally:
        timer.join()
        gc.enable()
        signal.signal(signal.SIGUSR1, before)
