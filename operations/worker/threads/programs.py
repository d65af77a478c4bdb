"""The processes that an attempt on a thread has started, so that its time limits end them too.

The operating system knows only which process has started another, and not which attempt.
"""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import wraps
from typing import Any

import psutil

from operations.worker import prefork

_started: ContextVar[list[psutil.Process] | None] = ContextVar("programs", default=None)


def install() -> None:
    """asyncio and ``multiprocessing`` start their processes with these two as well."""
    popen, fork = subprocess.Popen.__init__, os.fork

    @wraps(popen)
    def noting_popen(self: Any, *args: Any, **kwargs: Any) -> None:
        popen(self, *args, **kwargs)
        _note(self.pid)

    def noting_fork() -> int:
        if pid := fork():
            _note(pid)
        return pid

    subprocess.Popen.__init__, os.fork = noting_popen, noting_fork  # type: ignore[method-assign]


def _note(pid: int) -> None:
    if (started := _started.get()) is not None:
        with suppress(psutil.Error):
            started.append(psutil.Process(pid))


@contextmanager
def collecting() -> Iterator[list[psutil.Process]]:
    started: list[psutil.Process] = []
    token = _started.set(started)
    try:
        yield started
    finally:
        _started.reset(token)


def with_descendants(started: list[psutil.Process]) -> list[psutil.Process]:
    running = [process for process in started.copy() if process.is_running()]
    return [*running, *(each for process in running for each in prefork.descendants(process.pid))]
