"""One program that tests start, pause, kill and restart."""

import json
import signal
import subprocess
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Self

import psutil

from deploy.local.command import Command
from tests.lab.launching.launcher import Launcher
from tests.lab.launching.process_file import ProcessRecord
from tests.lab.launching.termination import group_and_descendants, kill, send_signal
from tests.lab.waiting import wait_until


class Process:
    """One program. The output of all its starts is in ``log``."""

    def __init__(
        self,
        launcher: Launcher,
        command: Command,
        log: Path,
        is_ready: Callable[[Process], bool] | None = None,
    ) -> None:
        self.command = command
        self.log = log
        self._launcher = launcher
        self._is_ready = is_ready
        self._process: subprocess.Popen[bytes] | None = None
        self._record: ProcessRecord | None = None
        self._log_start = 0

    @property
    def name(self) -> str:
        return self.command.name

    @property
    def pid(self) -> int:
        """The id of the main process. Raises ``RuntimeError`` when it was not started."""
        return self._started()[0].pid

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def returncode(self) -> int | None:
        """The exit code, as in ``Popen``; None while it runs."""
        return self._process.poll() if self._process else None

    def start(self, *, wait: bool = True) -> Self:
        """Start it unless it runs; with ``wait``, return when it is ready."""
        if self.is_running:
            return self
        self._log_start = self.log.stat().st_size if self.log.exists() else 0
        with self.log.open("ab") as output:
            self._process, self._record = self._launcher.popen(self.command, output)
        if wait:
            self.wait_ready()
        return self

    def wait_ready(self, timeout: float = 30.0) -> None:
        """Wait until it is ready. Raises ``AssertionError`` after ``timeout`` seconds."""
        ready = self._is_ready
        if ready is None:
            return
        wait_until(
            lambda: ready(self) or not self.is_running,
            timeout=timeout,
            message=f"{self.name} is not ready, see {self.log}",
        )
        if not self.is_running:
            raise AssertionError(f"{self.name} ended at once:\n{self.output()[-4000:]}")

    def output(self) -> str:
        """Its output since the last start."""
        with self.log.open("rb") as stream:
            stream.seek(self._log_start)
            return stream.read().decode(errors="replace")

    def log_lines(self) -> list[dict[str, object]]:
        """Its log since its last start, without what is not JSON."""
        lines = []
        for text in self.output().splitlines():
            if text.startswith("{"):
                with suppress(ValueError):  # the last line may not be complete yet
                    lines.append(json.loads(text))
        return lines

    def events(self, name: str, **fields: object) -> list[dict[str, object]]:
        """The log lines of one event that have these fields."""
        wanted = {"event": name, **fields}.items()
        return [line for line in self.log_lines() if wanted <= line.items()]

    def children(self) -> list[psutil.Process]:
        """Its child processes, for example the pool of a worker."""
        return psutil.Process(self.pid).children()

    def stop(self) -> None:
        """Pause it and its children until ``cont``."""
        self._signal_all(signal.SIGSTOP)

    def cont(self) -> None:
        self._signal_all(signal.SIGCONT)

    def kill(self) -> None:
        """``kill -9`` it and its children at once, as when a host fails."""
        self._started()
        self.discard()

    def terminate(self, timeout: float | None = None) -> int:
        """Ask it to end; return its exit code. The default time-out is its own grace period.

        Raises ``AssertionError`` when it does not end in time.
        """
        process, entry = self._started()
        process.send_signal(self.command.stop_signal)
        limit = self.command.grace_s if timeout is None else timeout
        wait_until(
            lambda: process.poll() is not None,
            timeout=limit,
            message=f"{self.name} does not end",
        )
        kill(group_and_descendants(entry))
        self._forget()
        return process.wait()

    def restart(self) -> Self:
        """End it in order and start it again."""
        self.terminate()
        return self.start()

    def discard(self) -> None:
        """Kill what still runs of it, in any state."""
        if self._process and self._record:
            kill(group_and_descendants(self._record))
            self._process.wait()
            kill(group_and_descendants(self._record))  # a child that it forked meanwhile
            self._forget()

    def _started(self) -> tuple[subprocess.Popen[bytes], ProcessRecord]:
        if self._process is None or self._record is None:
            raise RuntimeError(f"{self.name} was not started")
        return self._process, self._record

    def _signal_all(self, number: int) -> None:
        send_signal(group_and_descendants(self._started()[1]), number)

    def _forget(self) -> None:
        if self._record:
            self._launcher.ended(self._record)
        self._record = None


def revive(process: Process) -> None:
    """Start a dead process again, as a supervisor does."""
    wait_until(lambda: not process.is_running, message=f"{process.name} was to die")
    process.discard()
    process.start()


def members(worker: Process) -> list[int]:
    """Ids of the worker's processes."""
    return [worker.pid, *sorted(child.pid for child in worker.children())]


def is_gone(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True
