"""Runs Python programs as forks of a process that has imported their packages."""

import ctypes
import json
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import IO, cast

from deploy.local import TREE
from deploy.local.command import Command
from tests.lab.fork_server import REQUEST_BYTES
from tests.lab.launching.launcher import Launcher
from tests.lab.waiting import PATIENCE, wait_until

_PR_SET_CHILD_SUBREAPER = 36
#: That flag belongs to the whole process, so one thread must not clear it while another needs it.
_starting = threading.Lock()
#: The variables that Python, coverage, Celery and kombu read only once, when they are loaded.
_READ_AT_START = re.compile(r"PYTHON(?!PATH)|LANG|LC_|TZ$|COVERAGE_|C_|KOMBU_|FORKED_BY_")


class ForkedProcess:
    """A process that was forked elsewhere and is a child of this one: a part of ``Popen``."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._lock = threading.Lock()

    def poll(self) -> int | None:
        with self._lock:
            if self.returncode is None:
                pid, status = os.waitpid(self.pid, os.WNOHANG)
                if pid:
                    self.returncode = os.waitstatus_to_exitcode(status)
            return self.returncode

    def wait(self, timeout: float = 60.0) -> int:
        """Raises ``AssertionError`` if it runs longer than ``timeout`` seconds."""
        wait_until(lambda: self.poll() is not None, timeout=timeout, message="it does not end")
        assert self.returncode is not None
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class ForkServer:
    """The process ``tests.lab.fork_server``, which starts with the first command."""

    def __init__(self, *options: str, env: Mapping[str, str] | None = None) -> None:
        self._options, self._env = options, env
        self._requests: socket.socket | None = None
        self._process: subprocess.Popen[bytes] | None = None

    def start(
        self, command: Command, stdout: int, stderr: int, may_start: int, *, has_teardown: bool
    ) -> ForkedProcess:
        """Start the command. It begins when a byte is in the pipe ``may_start``."""
        # Without the name of the test, so that the processes of all tests share an environment.
        env = {name: text for name, text in command.env.items() if name != "PYTEST_CURRENT_TEST"}
        program = {"arguments": command.argv[2:], "env": env, "cwd": command.cwd}
        request = json.dumps(program | {"has_teardown": has_teardown}, default=os.fspath).encode()
        assert len(request) <= REQUEST_BYTES
        with _starting, _adopting():
            if self._requests is None:
                self._requests = self._start()
            socket.send_fds(self._requests, [request], [stdout, stderr, may_start])
            return ForkedProcess(int(self._requests.recv(100)))

    def run(self, command: Command, timeout: float) -> subprocess.CompletedProcess[str]:
        """Run the command to its end, like ``subprocess.run`` with its output captured."""
        may_start, allow = os.pipe()
        os.write(allow, b"\n")
        with tempfile.TemporaryFile() as stdout, tempfile.TemporaryFile() as stderr:
            try:
                process = self.start(
                    command, stdout.fileno(), stderr.fileno(), may_start, has_teardown=False
                )
            finally:
                os.close(may_start)
                os.close(allow)
            try:
                code = process.wait(timeout)
            finally:
                process.kill()
            return subprocess.CompletedProcess(command.argv, code, _text(stdout), _text(stderr))

    def close(self) -> None:
        if self._requests and self._process:
            self._requests.close()
            self._process.wait()

    def _start(self) -> socket.socket:
        here, there = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        program = [sys.executable, "-u", "-m", "tests.lab.fork_server"]
        with there:
            self._process = subprocess.Popen(
                [*program, str(there.fileno()), *self._options],
                env=self._env,
                cwd=TREE,
                stdin=subprocess.DEVNULL,
                pass_fds=(there.fileno(),),
                start_new_session=True,
            )
        return here


class QuickLauncher(Launcher):
    """A launcher whose Python programs start as forks.

    The programs of ``run()`` skip the interpreter's teardown, which takes a quarter of the CPU time
    of a short command. Those of ``popen()`` keep it, because a test either kills such a program or
    checks how the program exits.
    """

    def __init__(self, process_file: Path) -> None:
        super().__init__(process_file)
        #: Whether each program starts a new interpreter; see the fixture ``cold_starts``.
        self.is_cold = False
        self._example = ForkServer("--example")
        self._projects: dict[frozenset[tuple[str, str]], ForkServer] = {}

    def spawn(
        self, command: Command, output: IO[bytes] | int | None, may_start: int
    ) -> subprocess.Popen[bytes]:
        if output is None or not (server := self._server_for(command)):
            return super().spawn(command, output, may_start)
        descriptor = output if isinstance(output, int) else output.fileno()
        process = server.start(command, descriptor, descriptor, may_start, has_teardown=True)
        # It has the part of Popen that the base and the tests use.
        return cast("subprocess.Popen[bytes]", process)

    def run(self, command: Command, timeout: float) -> subprocess.CompletedProcess[str]:
        """Run a command to its end, with its output captured."""
        if server := self._server_for(command):
            return server.run(command, timeout)
        return subprocess.run(
            command.argv,
            env=command.env,
            cwd=command.cwd,
            capture_output=True,
            text=True,
            timeout=max(timeout, PATIENCE),
            check=False,
        )

    def close(self) -> None:
        super().close()
        for server in (self._example, *self._projects.values()):
            server.close()

    def _server_for(self, command: Command) -> ForkServer | None:
        if self.is_cold or not _can_fork(command):
            return None
        if command.cwd == TREE:
            return self._example
        env = {name: text for name, text in command.env.items() if _READ_AT_START.match(name)}
        return self._projects.setdefault(frozenset(env.items()), ForkServer(env=env))


def _can_fork(command: Command) -> bool:
    """Whether it is a program for this Python that needs no new interpreter."""
    return (
        sys.platform == "linux"
        and list(command.argv[:2]) == [sys.executable, "-u"]
        and (command.argv[2] in ("-c", "-m") or not command.argv[2].startswith("-"))
        and command.account is None
        and "LD_PRELOAD" not in command.env  # only a new program loads it
        # It must patch the standard library before anything else imports that.
        and not any("gevent" in argument for argument in command.argv)
    )


@contextmanager
def _adopting() -> Iterator[None]:
    """Become the parent of orphaned descendants. Otherwise only their pids would be known."""
    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        libc.prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


def _text(stream: IO[bytes]) -> str:
    stream.seek(0)
    return stream.read().decode()
