"""What ``make up`` relies on, with small programs in place of the platform."""

import json
import os
import signal
import subprocess
import sys
from contextlib import contextmanager

import psutil
import pytest

from deploy.local import supervision
from deploy.local.local_directory import LocalDirectory
from deploy.local.run_lock import announce, run_lock
from deploy.local.supervision import Program, kill_leftovers, supervising
from tests.deploy.small_programs import has_ended, lines, pids, python, sleeper
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def local(tmp_path):
    return LocalDirectory(tmp_path / "100% 'odd' name")


def script(local, source, **options):
    file = local.path / "script.py"
    file.write_text(source)
    command = python("script", "import sys; exec(open(sys.argv[1]).read())", file, **options)
    return Program(command, ready_line="up")


@contextmanager
def running(local, *programs):
    with supervising(local, dict(os.environ), programs) as supervisor:
        supervisor.start(programs)
        yield supervisor


def test_a_killed_program_is_restarted_without_its_old_children(local):
    source = "import os, signal\nif child := os.fork(): print(os.getpid(), child, 'up')\n"
    with running(local, script(local, f"{source}signal.pause()")) as supervisor:
        parent, child, _ = local.log("script").read_text().split()
        assert supervisor.restarted() == []

        os.kill(int(parent), signal.SIGKILL)

        assert wait_until(supervisor.restarted) == ["script"]
        assert not has_ended(int(child))
        supervisor.watch(0)
        wait_until(lambda: has_ended(int(child)))
        wait_until(lambda: local.log("script").read_text().count("up") == 2)

    wait_until(lambda: has_ended(int(local.log("script").read_text().split()[4])))


def test_the_highest_stage_stops_first(local, tmp_path):
    journal = tmp_path / "journal"
    stages = {"server": 0, "api": 4, "worker": 2}
    programs = [Program(sleeper(name, journal, stage=stage)) for name, stage in stages.items()]
    with running(local, *programs):
        wait_until(lambda: all(pids(journal, name) for name in stages))

    assert lines(journal)[3:] == ["api ended", "worker ended", "server ended"]


def test_a_failed_start_shows_the_output_of_the_program(local, capsys):
    program = script(local, "raise SystemExit('the port is taken')")
    with pytest.raises(RuntimeError, match="script exited"), running(local, program):
        pass
    assert "the port is taken" in capsys.readouterr().out


def test_a_program_that_never_becomes_ready_fails_the_start(local, monkeypatch):
    monkeypatch.setattr(supervision, "READY_WITHIN", 0)
    program = script(local, "import signal; signal.pause()")
    with pytest.raises(RuntimeError, match="did not become ready"), running(local, program):
        pass


@pytest.mark.parametrize("second_ctrl_c", [False, True])
def test_a_program_that_ignores_its_signal_is_killed(local, second_ctrl_c):
    interrupt = f"os.kill({os.getpid()}, signal.SIGUSR1)" if second_ctrl_c else "None"
    source = (
        f"import os, signal\nsignal.signal(signal.SIGTERM, lambda *_: {interrupt})\n"
        "print(os.getpid(), 'up')\nwhile True: signal.pause()"
    )
    before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with running(local, script(local, source, grace_s=3600 if second_ctrl_c else 1)):
            pid = int(local.log("script").read_text().split()[0])
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert has_ended(pid)


def test_leftovers_are_killed_but_not_a_later_process_with_the_same_id(local):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        started = psutil.Process(process.pid).create_time()
        for recorded, killed in ((started - 100, False), (started, True)):
            local.processes.write_text(json.dumps([{"pid": process.pid, "started": recorded}]))
            assert kill_leftovers(local) == has_ended(process.pid) == killed


def test_a_second_run_learns_about_the_first(local):
    with run_lock(local, pytest.fail):
        announce(local, "running", "the screen")
        with pytest.raises(SystemExit, match="the screen"), run_lock(local, sys.exit):
            pass
        assert local.state.exists()


def test_a_run_waits_for_one_that_is_stopping(local, monkeypatch):
    monkeypatch.setattr("deploy.local.run_lock._PATIENCE", 0.5)
    with run_lock(local, pytest.fail):
        announce(local, "ending")
        with pytest.raises(TimeoutError), run_lock(local, pytest.fail):
            pass
    with run_lock(local, pytest.fail):
        assert json.loads(local.state.read_text())["stage"] == "starting"
