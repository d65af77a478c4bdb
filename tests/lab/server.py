"""A server that tests can pause, kill and restart."""

import signal
import subprocess
from pathlib import Path
from typing import Protocol

import pytest

from deploy.local.command import Command
from tests.lab.launching.launcher import Launcher
from tests.lab.launching.process_file import ProcessRecord
from tests.lab.launching.termination import (
    group_and_descendants,
    kill,
    send_signal,
    terminate_all,
)
from tests.lab.waiting import wait_until


class Embeddable(Protocol):
    """An embedded server of any type."""

    @property
    def name(self) -> str: ...
    def prepare(self) -> None: ...
    def command(self, stage: int = 0) -> Command: ...
    def is_ready(self) -> bool: ...


class Server:
    """A server. Every method can be called in every state."""

    url: str

    def __init__(self, launcher: Launcher, server: Embeddable | None, log: Path) -> None:
        self._launcher = launcher
        self._server = server
        self.log = log
        self._process: subprocess.Popen[bytes] | None = None
        self._record: ProcessRecord | None = None
        self._frozen = False
        #: How often it was killed or shut down, which ends all connections to it.
        self.ends = 0

    @property
    def pid(self) -> int:
        return self._running().pid

    @property
    def is_ours(self) -> bool:
        """False for a server that was given by its URL."""
        return self._server is not None

    def start(self) -> None:
        """Start it with its port and its data of before; return when it answers."""
        if self._server is None or (self._process and self._process.poll() is None):
            return
        server = self._server
        server.prepare()
        with self.log.open("ab") as output:
            self._process, self._record = self._launcher.popen(server.command(), output)
        wait_until(
            lambda: server.is_ready() or self._process is None or self._process.poll() is not None,
            timeout=60,
            message=f"{server.name} does not answer, see {self.log}",
        )
        if self._process.poll() is not None:
            raise RuntimeError(f"{server.name} ended at once:\n{self.log.read_text()}")

    def stop(self) -> None:
        """Pause it: connections stay open, but it answers nothing."""
        self._signal(signal.SIGSTOP)
        self._frozen = True

    def cont(self) -> None:
        """Continue after ``stop``."""
        self._signal(signal.SIGCONT)
        self._frozen = False

    def kill(self) -> None:
        """``kill -9`` it."""
        process = self._running()
        if self._record:
            kill(group_and_descendants(self._record))
        process.wait()
        self._forget()

    def shut_down(self) -> None:
        """End it with its stop signal."""
        if self._process is None or self._record is None:
            return
        if self._frozen:
            self.cont()
        terminate_all([self._record])
        self._process.wait()
        self._forget()

    def restart(self) -> None:
        """End it with its stop signal and start it again."""
        self._running()
        self.shut_down()
        self.start()

    def recover(self) -> None:
        """Make it run again from any state."""
        if self._server is None:
            return
        if self._frozen and self._process and self._process.poll() is None:
            self.cont()
        self._frozen = False
        self.start()

    def _running(self) -> subprocess.Popen[bytes]:
        if self._server is None:
            pytest.skip("a server given by its URL cannot be stopped")
        if self._process is None:
            raise RuntimeError(f"{self._server.name} does not run")
        return self._process

    def _signal(self, number: int) -> None:
        self._running()
        if self._record:
            send_signal(group_and_descendants(self._record), number)

    def _forget(self) -> None:
        if self._record:
            self._launcher.ended(self._record)
        self.ends += 1
        self._process = self._record = None
        self._frozen = False
