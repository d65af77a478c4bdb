"""The last attempt of a call that may have killed a worker with threads."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from operations.engine.pulling.threads.attempts import Gate
from operations.models import DeadLetter
from tests.lab.waiting import PATIENCE, wait_until
from tests.operations.engine.pulling.threaded.helpers import ended, jobs, labels, start, supervise


def test_a_turn_is_alone_once_the_others_have_left_and_keeps_new_ones_out():
    gate = Gate(lambda: False)
    assert gate.enter("first")
    assert gate.enter("suspect")
    with ThreadPoolExecutor(2) as threads:
        alone = threads.submit(gate.enter_alone, "suspect")
        wait_until(lambda: gate._alone)
        newcomer = threads.submit(gate.enter, "newcomer")
        assert not alone.done()
        gate.leave("first")
        assert alone.result(PATIENCE)
        assert not newcomer.done()
        gate.leave("suspect")
        assert newcomer.result(PATIENCE)


def test_nobody_waits_once_the_worker_stops():
    gate = Gate((stopping := threading.Event()).is_set)
    gate.enter("first")
    with ThreadPoolExecutor(1) as threads:
        alone = threads.submit(gate.enter_alone, "suspect")
        stopping.set()
        assert not alone.result(PATIENCE)


@pytest.mark.slow
@pytest.mark.short_timeouts(SEKALI_MAX_LOSSES=2)
def test_only_the_call_that_crashes_its_worker_becomes_a_dead_letter(stack, tmp_path):
    start(stack, "--threads", "8")
    neighbours = jobs("calling", 3, gate=(gate := tmp_path / "gate"))
    wait_until(lambda: not neighbours.exclude(state="running").exists())
    culprit = jobs("crashing")
    wait_until(lambda: supervise() or neighbours.filter(losses=1).count() == 3)
    gate.touch()
    assert {row.state for row in ended(neighbours)} == {"done"}
    assert (ended(culprit)[0].state, culprit.get().losses) == ("dead", 2)
    assert DeadLetter.objects.get().error_type == "WorkerLost"
    assert labels(neighbours) == ["after"] * 3 + ["before"] * 3
