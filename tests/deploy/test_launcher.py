import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from deploy.local import TREE
from tests.deploy.small_programs import has_ended, lines, pids, python, sleeper
from tests.lab.launching.launcher import Launcher
from tests.lab.launching.process_file import ProcessFile, ProcessRecord, read_process_file
from tests.lab.launching.termination import group_of, terminate_all
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def launcher(tmp_path: Path) -> Iterator[Launcher]:
    with Launcher(tmp_path / "processes.json") as launcher:
        yield launcher


@pytest.fixture
def starter(tmp_path: Path) -> Iterator[subprocess.Popen[bytes]]:
    """A process with two sleepers, "store" and "worker", in stages 0 and 2."""
    process = subprocess.Popen(
        [sys.executable, "-m", "tests.deploy.process_with_children", tmp_path], cwd=TREE
    )
    journal = tmp_path / "journal"
    wait_until(lambda: pids(journal, "store") and pids(journal, "worker"))
    yield process
    process.kill()
    process.wait()
    terminate_all(read_process_file(tmp_path / "processes.json"))


def test_several_threads_can_start_processes(tmp_path: Path) -> None:
    """As the tests of a cluster do. The file has all that still run."""
    records = [ProcessRecord(str(pid), pid, 0.0, signal.SIGTERM, 1.0, 1) for pid in range(200)]
    file = ProcessFile(tmp_path / "processes.json")
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(file.add, records))
        list(threads.map(file.remove, range(0, 200, 2)))
    assert {record.pid for record in read_process_file(file.path)} == set(range(1, 200, 2))


def test_children_end_in_order_when_their_starter_is_killed(
    starter: subprocess.Popen[bytes], tmp_path: Path
) -> None:
    """`kill -9` of the supervisor leaves nothing running."""
    starter.kill()

    wait_until(lambda: len(lines(tmp_path / "journal")) == 4)

    assert lines(tmp_path / "journal")[2:] == ["worker ended", "store ended"]


def test_children_are_ended_from_the_process_file_if_the_watcher_was_killed_too(
    starter: subprocess.Popen[bytes], tmp_path: Path
) -> None:
    """The next start recovers after the supervisor and its watcher were killed."""
    (watcher,) = [
        child
        for child in psutil.Process(starter.pid).children()
        if "tests.lab.launching.end_when_parent_dies" in child.cmdline()
    ]
    watcher.kill()
    starter.kill()
    starter.wait()
    children = pids(tmp_path / "journal", "store") + pids(tmp_path / "journal", "worker")
    assert not any(map(has_ended, children))

    ended = terminate_all(read_process_file(tmp_path / "processes.json"))

    assert ended == ["worker", "store"]
    assert all(map(has_ended, children))


def test_a_later_process_with_the_same_id_is_not_touched(
    launcher: Launcher, tmp_path: Path
) -> None:
    process, record = launcher.popen(sleeper("other", tmp_path / "journal"))
    wait_until(lambda: lines(tmp_path / "journal"))

    earlier = replace(record, started=record.started - 3600)

    assert terminate_all([earlier]) == []
    assert process.poll() is None
    assert terminate_all([record]) == ["other"]
    assert process.wait() == 0


def test_a_program_never_starts_if_its_launcher_dies_before_recording_it(
    tmp_path: Path,
) -> None:
    read, write = os.pipe()
    starter = TREE / "tests" / "lab" / "launching" / "start_when_recorded.py"
    touch = ["/usr/bin/env", "touch", str(tmp_path / "began")]
    process = subprocess.Popen(
        [sys.executable, str(starter), str(read), "-1", "-1", *touch], pass_fds=(read,)
    )

    os.close(write)

    assert process.wait(timeout=120) == 1
    assert not (tmp_path / "began").exists()
    os.close(read)


def test_the_children_of_a_killed_process_are_killed(launcher: Launcher) -> None:
    parent = python(
        "parent",
        """
        import subprocess, sys, time
        subprocess.Popen([sys.executable, "-c", "import time; time.sleep(60)"])
        time.sleep(60)
        """,
        grace_s=0.1,
    )
    process, record = launcher.popen(parent)
    wait_until(lambda: len(group_of(record)) == 2)
    process.kill()
    process.wait()
    assert len(group_of(record)) == 1

    terminate_all([record])

    assert group_of(record) == []


def test_a_paused_process_ends_when_asked(launcher: Launcher, tmp_path: Path) -> None:
    process, record = launcher.popen(sleeper("stopped", tmp_path / "journal"))
    wait_until(lambda: lines(tmp_path / "journal"))
    process.send_signal(signal.SIGSTOP)

    terminate_all([record])

    assert lines(tmp_path / "journal")[-1] == "stopped ended"
    assert process.wait() == 0
