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


DIE_TOGETHER = """
import sys, psutil
from celery.concurrency.asynpool import AsynPool
from kombu.asynchronous import Hub
from operations.celery.main import dead_children
from tests.lab.waiting import wait_until

def after_a_poll(condition):
    wait_until(lambda: hub.run_once() or condition())

if sys.argv[1] == "True":
    dead_children.install()
hub, pool = Hub(), AsynPool(8, threads=False)
try:
    pool.register_with_event_loop(hub)
    after_a_poll(lambda: len(pool._fileno_to_inq) == 8)
    old = psutil.Process().children()
    for child in old:
        child.kill()
    wait_until(lambda: {child.status() for child in old} == {"zombie"})
    after_a_poll(lambda: not any(child.is_running() for child in old))
    pool.register_with_event_loop(hub)  # as after each reconnection
    print(sum(child.is_alive() for child in pool._pool), "children")
finally:
    for child in psutil.Process().children():
        child.kill()
"""


@pytest.mark.parametrize("is_guarded", [True, False])
def test_a_worker_can_reconnect_after_its_children_died_together(is_guarded):
    command = [sys.executable, "-c", DIE_TOGETHER, str(is_guarded)]
    done = subprocess.run(
        command, cwd=TREE, capture_output=True, text=True, timeout=3 * PATIENCE, check=False
    )
    assert (done.stdout == "8 children\n") is is_guarded, done.stderr
    assert ("in _track_child_process" in done.stderr) is not is_guarded
