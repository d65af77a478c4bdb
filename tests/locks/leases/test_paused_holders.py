"""Holders that are paused for longer than their TTL while they update a row.

With a lease alone, updates get lost. With a fence, none does. Jepsen has tested etcd in the same
way.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from locks.leases.held_leases import held_leases
from tests.lab.services import ValkeyServer
from tests.lab.waiting import poll, wait_until
from tests.locks.leases.fenced_counter import new_counter
from tests.locks.leases.incrementer import TTL

pytestmark = [pytest.mark.slow, pytest.mark.new_database]


class Load:
    """Processes that increase the counter, and their output."""

    def __init__(
        self, locks: ValkeyServer, database: str, said: Path, backend: str, *, fenced: bool
    ) -> None:
        self._said = said
        self._backend = backend
        arguments = [locks.url, backend, "fenced" if fenced else "unfenced"]
        with said.open("ab") as output:
            self._processes = [
                subprocess.Popen(
                    [sys.executable, "-m", "tests.locks.leases.incrementer", *arguments],
                    env={**os.environ, "DATABASE_URL": database},
                    stdin=subprocess.PIPE,
                    stdout=output,
                )
                for _ in range(2)
            ]

    @property
    def acknowledged(self) -> int:
        return self._said.read_text().count("done\n")

    @property
    def refused(self) -> int:
        return self._said.read_text().count("refused\n")

    def stop_the_holder(self) -> None:
        """Pause the holder for longer than its TTL. The other process goes on."""
        (held,) = wait_until(lambda: held_leases(self._backend))
        process = next(process for process in self._processes if process.pid == held.pid)
        process.send_signal(signal.SIGSTOP)
        before = self.acknowledged
        poll(lambda: self.acknowledged > before + 1, 20 * TTL)
        process.send_signal(signal.SIGCONT)
        time.sleep(0.1)

    def end(self) -> None:
        """Let all processes finish their round and end."""
        for process in self._processes:
            assert process.stdin is not None
            process.stdin.close()
            assert process.wait(timeout=120) == 0

    def kill(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()
            if process.stdin is not None:
                process.stdin.close()


@pytest.fixture
def load(locks: ValkeyServer, database: str, tmp_path: Path) -> Iterator[Callable[..., Load]]:
    """Starts the processes: ``load("valkey", fenced=True)``."""
    started: list[Load] = []

    def start(backend: str, *, fenced: bool) -> Load:
        running = Load(locks, database, tmp_path / "said", backend, fenced=fenced)
        started.append(running)
        wait_until(lambda: running.acknowledged > 2)
        return running

    yield start
    for running in started:
        running.kill()


BACKENDS = ["valkey", "postgres"]


@pytest.mark.in_ci("valkey")
@pytest.mark.parametrize("backend", BACKENDS)
def test_a_lease_alone_loses_updates(load: Callable[..., Load], backend: str) -> None:
    """The negative control. Without a lost update here, the next test proves nothing."""
    counter = new_counter()
    running = load(backend, fenced=False)
    for _ in range(100):
        running.stop_the_holder()
        acknowledged = running.acknowledged
        counter.refresh_from_db()
        # Every acknowledged update was written before it was acknowledged.
        if counter.value < acknowledged:
            break
    running.end()
    counter.refresh_from_db()
    assert counter.value < running.acknowledged


@pytest.mark.req("D2")
@pytest.mark.parametrize("backend", BACKENDS)
def test_a_lease_with_a_fence_loses_no_updates(load: Callable[..., Load], backend: str) -> None:
    counter = new_counter()
    running = load(backend, fenced=True)
    for _ in range(100):
        running.stop_the_holder()
        if running.refused >= 2:
            break
    running.end()
    counter.refresh_from_db()
    assert running.refused > 0
    assert counter.value == running.acknowledged
