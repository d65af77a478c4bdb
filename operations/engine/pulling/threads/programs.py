"""Tracks the subprocesses of an attempt on a thread, so that its time limits can end them too.

Linux knows which thread has started a process, by whatever means. But a coroutine starts its
processes on threads that all attempts share, so those are noted in the attempt's context.
"""

import os
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar
from functools import wraps
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import psutil

from operations.engine.pulling import processes

#: Helper processes that belong to no attempt. The first attempt that needs one starts it for the
#: whole worker process.
_SHARED = ("multiprocessing.forkserver", "multiprocessing.resource_tracker")


class Programs:
    def __init__(self) -> None:
        self._thread, self._began = threading.get_native_id(), time.monotonic()
        self.noted: list[psutil.Process] = []

    def running(self) -> list[psutil.Process]:
        """Return the attempt's running subprocesses, with their descendants.

        Once the attempt has ended, the result includes those of the thread's next attempt.
        """
        own = [each for each in {*self.noted, *self._of_thread()} if each.is_running()]
        return [*own, *(each for process in own for each in processes.descendants(process.pid))]

    def _of_thread(self) -> Iterator[psutil.Process]:
        with suppress(OSError):
            for pid in Path(f"/proc/self/task/{self._thread}/children").read_text().split():
                with suppress(OSError, psutil.Error):
                    process = psutil.Process(int(pid))
                    command = " ".join(process.cmdline())
                    if self._is_recent(pid) and not any(name in command for name in _SHARED):
                        yield process

    def _is_recent(self, pid: str) -> bool:
        """Return whether the process was started after the attempt began.

        This compares the kernel's ticks since boot, because psutil's times may be wrong by a
        second.
        """
        started = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[19])
        began = time.clock_gettime(time.CLOCK_BOOTTIME) - time.monotonic() + self._began
        return started >= int(began * os.sysconf("SC_CLK_TCK"))


_current: ContextVar[Programs | None] = ContextVar("programs", default=None)


def install() -> None:
    """Patch ``Popen`` and ``multiprocessing`` to note each new process for the current attempt.

    That covers asyncio, which uses ``Popen`` as well.
    """
    popen, lock = subprocess.Popen.__init__, threading.RLock()

    @wraps(popen)
    def without_forks(*args: Any, **kwargs: Any) -> None:
        # Keep other threads from forking meanwhile. Such a fork would inherit the new pipes, and
        # this attempt would have to wait until that fork exits.
        with lock:
            popen(*args, **kwargs)

    os.register_at_fork(
        before=lock.acquire, after_in_parent=lock.release, after_in_child=lock.release
    )
    subprocess.Popen.__init__ = _noting(without_forks)  # type: ignore[method-assign]
    BaseProcess.start = _noting(BaseProcess.start)  # type: ignore[method-assign]


def _noting(start: Callable[..., None]) -> Any:
    @wraps(start)
    def noting(process: Any, *args: Any, **kwargs: Any) -> None:
        start(process, *args, **kwargs)
        if (programs := _current.get()) is not None:
            with suppress(psutil.Error):
                programs.noted.append(psutil.Process(process.pid))

    return noting


def collecting(programs: Programs) -> AbstractContextManager[object]:
    return _current.set(programs)
