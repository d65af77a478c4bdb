"""Ending processes, together with the processes that they started."""

import os
import signal
import time
from collections.abc import Iterable
from contextlib import suppress
from itertools import groupby
from pathlib import Path

import psutil

from tests.lab.launching.process_file import ProcessRecord
from tests.lab.waiting import poll

#: A start time may differ by this many seconds after the clock of the system was set.
_CLOCK_ERROR_S = 5.0


def terminate_all(records: Iterable[ProcessRecord]) -> list[str]:
    """End the processes that still run, the highest stage first; return their names.

    Each process receives its own stop signal. Its group is killed when its grace period is over.
    A later process with the same id is not touched.
    """
    ended: list[str] = []
    by_stage = sorted(records, key=lambda record: -record.stage)
    for _, stage in groupby(by_stage, key=lambda record: record.stage):
        running = [record for record in stage if group_of(record)]
        ended += [record.name for record in running]
        for record in running:
            ask_to_end(record)
        began = time.monotonic()
        while running:
            passed = time.monotonic() - began
            for record in running:
                if passed >= record.grace_s or not is_alive(record):
                    kill(group_and_descendants(record))
            if passed >= 30 + max(record.grace_s for record in running):
                break
            running = [record for record in running if group_of(record)]
            time.sleep(0.05 if running else 0)
    return ended


def ask_to_end(record: ProcessRecord) -> None:
    """Send the process its stop signal."""
    if is_alive(record):
        _send(record.pid, record.stop_signal)
        # A paused process handles the signal only after SIGCONT.
        _send(record.pid, signal.SIGCONT)


def is_alive(record: ProcessRecord) -> bool:
    """Whether the process itself still runs, not only others of its group."""
    try:
        process = psutil.Process(record.pid)
        return _is_same(process, record) and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def group_of(record: ProcessRecord) -> list[psutil.Process]:
    """The running processes of its group, also when their leader has ended."""
    # The system does not reuse a process id while a group still has it.
    if psutil.pid_exists(record.pid) and not _is_same(psutil.Process(record.pid), record):
        return []
    members = []
    for pid in psutil.pids():
        with suppress(ProcessLookupError, PermissionError, psutil.Error):
            if os.getpgid(pid) == record.pid:
                process = psutil.Process(pid)
                members += [] if process.status() == psutil.STATUS_ZOMBIE else [process]
    return members


def group_and_descendants(record: ProcessRecord) -> list[psutil.Process]:
    """Its group and all processes that the group started, also those in sessions of their own."""
    members = {process.pid: process for process in group_of(record)}
    for member in list(members.values()):
        try:
            if member.ppid() not in members:
                members.update({child.pid: child for child in member.children(recursive=True)})
        except psutil.NoSuchProcess:
            continue
    return list(members.values())


def kill(processes: Iterable[psutil.Process]) -> None:
    """Kill each process that still runs."""
    send_signal(processes, signal.SIGKILL)


def send_signal(processes: Iterable[psutil.Process], number: int) -> None:
    """Send a signal to each process that still runs. Wait for SIGSTOP and SIGKILL to act."""
    pids = [process.pid for process in processes]
    for pid in pids:
        _send(pid, number)
    if number == signal.SIGSTOP:
        # One thread gets the signal, and the others keep working until that one has had a turn.
        # One that waits for the disk or for a stopped child stops before it does more.
        poll(lambda: not _thread_states(pids) & {"R", "S"}, 10, every=0.002)
    elif number == signal.SIGKILL:
        # Until a process has had a turn, its sockets are open and its clients notice nothing.
        poll(lambda: _thread_states(pids) <= {"Z", "X"}, 10, every=0.002)


def _thread_states(pids: list[int]) -> set[str]:
    states = set()
    for pid in pids:
        with suppress(OSError):
            for path in Path(f"/proc/{pid}/task").glob("*/stat"):
                with suppress(OSError):
                    states.add(path.read_text().rpartition(") ")[2][:1])
    return states - {""}


def _is_same(process: psutil.Process, record: ProcessRecord) -> bool:
    try:
        return abs(process.create_time() - record.started) < _CLOCK_ERROR_S
    except psutil.NoSuchProcess:
        return False


def _send(pid: int, number: int) -> None:
    try:
        os.kill(pid, number)
    except ProcessLookupError:
        return
