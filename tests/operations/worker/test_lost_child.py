"""A child of a worker's pool is killed."""

import os
import signal

import pytest

from operations.models import Attempt, Operation
from tests.lab.accepting import accept
from tests.lab.processes import Stack
from tests.lab.scripted.models import Effect
from tests.lab.waiting import wait_until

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
