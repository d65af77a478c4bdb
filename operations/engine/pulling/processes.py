"""Kills processes together with the programs that they have started."""

import os
import signal
import sys
from collections.abc import Iterable
from contextlib import suppress

import psutil


def descendants(pid: int) -> list[psutil.Process]:
    try:
        return psutil.Process(pid).children(recursive=True)
    except psutil.Error:
        return []


def kill(processes: Iterable[psutil.Process]) -> None:
    for process in processes:
        with suppress(psutil.Error):
            process.kill()


def kill_with_descendants(pid: int) -> None:
    started = descendants(pid)
    # Kill the process before its programs, or its handler would go on as if a program had failed.
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
    kill(started)


def flush_streams() -> None:
    """Flush stdout and stderr, because a child exits without writing its buffered output."""
    for stream in (sys.stdout, sys.stderr):
        # The stream may be missing, broken or closed.
        with suppress(AttributeError, OSError, ValueError):
            stream.flush()
