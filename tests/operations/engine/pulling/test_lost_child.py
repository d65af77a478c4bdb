"""A child of a worker's pool is killed."""

import os
import signal
import subprocess
import sys

import pytest

from deploy.local import TREE
from operations.models import Attempt, Operation
from tests.lab.accepting import accept
from tests.lab.processes import Stack
from tests.lab.scripted.models import Effect
from tests.lab.waiting import PATIENCE, wait_until

pytestmark = pytest.mark.slow

KILLS = 3


def test_a_killed_child_is_rescued_by_its_worker(stack: Stack) -> None:
    """The claim would not expire during this test."""
    stack.env |= {"SEKALI_CLAIM_TTL": "900", "SEKALI_LEASE_TTL": "900"}
    stack.start(apis=0, sandbox=False)
    for _ in range(KILLS):
        id = accept(script=["sleep:30", "ok"], on="r")
        wait_until(lambda id=id: Operation.objects.get(pk=id).state == "running")  # type: ignore[misc]
        claimed_by = Operation.objects.get(pk=id).claimed_by
        os.kill(int(claimed_by.partition("/")[2].partition(".")[0]), signal.SIGKILL)
        wait_until(
            lambda id=id: Attempt.objects.filter(operation_id=id, outcome="lost").exists(),  # type: ignore[misc]
            timeout=10,
        )
        wait_until(lambda id=id: Operation.objects.get(pk=id).state == "done")  # type: ignore[misc]
        assert Effect.objects.filter(operation_id=id).count() == 1


POOL = """
import os, sys, psutil
from celery.concurrency.asynpool import AsynPool
from kombu.asynchronous import Hub
from operations.celery.main import dead_children
from tests.lab.waiting import wait_until

def after_a_poll(condition):
    wait_until(lambda: hub.run_once() or condition())

if sys.argv[1] == "True":
    dead_children.install()
hub, pool = Hub(), AsynPool({size}, threads=False)
try:
    pool.register_with_event_loop(hub)
    after_a_poll(lambda: len(pool._fileno_to_inq) == {size})
{story}
finally:
    for child in psutil.Process().children():
        child.kill()
"""
DIE_TOGETHER = """
    old = psutil.Process().children()
    for child in old:
        child.kill()
    wait_until(lambda: {child.status() for child in old} == {"zombie"})
    after_a_poll(lambda: not any(child.is_running() for child in old))
    pool.register_with_event_loop(hub)  # as after each reconnection
    print(sum(child.is_alive() for child in pool._pool), "children")
"""
DIE_BEFORE_A_TASK = """
    (old,) = psutil.Process().children()
    old.suspend()
    wait_until(lambda: old.status() == "stopped")
    job = pool.apply_async(os.getpid)
    after_a_poll(lambda: job._write_to)

    def create_after_other_threads(create=pool.create_process_queues):
        os.pipe()  # takes the first two numbers of the old pipes, as new connections might
        return create()

    pool.create_process_queues = create_after_other_threads
    old.kill()
    after_a_poll(job.ready)
    pool.register_with_event_loop(hub)
    (new,) = pool._pool
    print("reads the child's tasks:", new.inq._reader.fileno() in hub.readers)
"""


def run_pool(size, story, is_guarded):
    command = [sys.executable, "-c", POOL.format(size=size, story=story), str(is_guarded)]
    return subprocess.run(
        command, cwd=TREE, capture_output=True, text=True, timeout=3 * PATIENCE, check=False
    )


@pytest.mark.parametrize("is_guarded", [True, False])
def test_a_worker_can_reconnect_after_its_children_died_together(is_guarded):
    done = run_pool(8, DIE_TOGETHER, is_guarded)
    assert (done.stdout == "8 children\n") is is_guarded, done.stderr
    assert ("in _track_child_process" in done.stderr) is not is_guarded


@pytest.mark.parametrize("is_guarded", [True, False])
def test_a_worker_reads_no_wrong_pipe_after_a_child_died_before_its_task(is_guarded):
    done = run_pool(1, DIE_BEFORE_A_TASK, is_guarded)
    assert done.stdout == f"reads the child's tasks: {not is_guarded}\n", done.stderr
