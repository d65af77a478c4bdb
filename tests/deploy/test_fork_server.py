"""A program of the fork server ends as in a new interpreter, except for the teardown."""

import sys

import pytest

from deploy.local.command import Command
from tests.lab.process import Process
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow

PROGRAM = """
import atexit, os, sys, threading

class Freed:
    def __del__(self, write=os.write):
        write(1, b"teardown\\n")

def after_the_main_thread():
    threading.main_thread().join()
    print("thread")

freed = Freed()
sys.stdout = open(1, "w", closefd=False)  # with a buffer
atexit.register(print, "atexit")
threading.Thread(target=after_the_main_thread).start()
"""


def command(directory, last_line=""):
    argv = [sys.executable, "-u", "-c", PROGRAM + last_line]
    return Command(name="program", argv=argv, env={}, cwd=directory)


@pytest.mark.parametrize(("last_line", "code"), [("", 0), ("sys.exit()", 0), ("sys.exit(3)", 3)])
def test_a_command_skips_only_the_teardown(lab, tmp_path, last_line, code):
    done = lab.launcher.run(command(tmp_path, last_line), timeout=60)
    assert (done.returncode, done.stdout.split(), done.stderr) == (code, ["thread", "atexit"], "")


@pytest.mark.parametrize(
    ("last_line", "error"), [("sys.exit('no disk')", "no disk"), ("1 / 0", "ZeroDivisionError")]
)
def test_a_command_reports_its_error(lab, tmp_path, last_line, error):
    done = lab.launcher.run(command(tmp_path, last_line), timeout=60)
    assert done.returncode == 1
    assert error in done.stderr


def test_a_command_may_close_its_output(lab, tmp_path):
    assert lab.launcher.run(command(tmp_path, "sys.stderr.close()"), timeout=60).returncode == 0


def test_a_cold_start_keeps_the_teardown(lab, cold_starts, tmp_path):
    done = lab.launcher.run(command(tmp_path), timeout=60)
    assert done.stdout.split() == ["thread", "atexit", "teardown"]


def test_a_program_in_the_background_keeps_the_teardown(lab, tmp_path):
    process = Process(lab.launcher, command(tmp_path), tmp_path / "log").start()
    wait_until(lambda: not process.is_running)
    assert process.output().split() == ["thread", "atexit", "teardown"]
    process.discard()
