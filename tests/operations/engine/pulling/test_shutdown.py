"""Workers shut down, as during a deploy, and are killed if they take too long."""

import pytest

from operations.models import Attempt, Operation
from tests.lab.accepting import accept
from tests.lab.processes import Stack
from tests.lab.scripted.models import Effect
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow


def test_a_worker_finishes_short_attempts_and_releases_long_ones(stack: Stack) -> None:
    """After SIGTERM, attempts that end within the grace are done. The others are released,
    uncounted."""
    stack.env["SEKALI_SHUTDOWN_GRACE"] = "5"
    stack.start(apis=0, sandbox=False)
    long, short = accept(script=["sleep:60", "ok"]), accept(script=["sleep:0.5"])
    wait_until(lambda: Operation.objects.filter(pk__in=[long, short], attempts=1).count() == 2)
    code = stack.workers[0].terminate(timeout=60)
    assert code == 0
    assert Operation.objects.get(pk=short).state == "done"
    back = Operation.objects.get(pk=long)
    assert (back.state, back.attempts, back.losses) == ("pending", 0, 0)
    assert Attempt.objects.get(operation_id=long).is_interruption
    stack.workers[0].start()
    # This is the first counted attempt, so the script starts from its beginning.
    wait_until(lambda: Operation.objects.get(pk=long).state == "running", timeout=10)


@pytest.mark.release
def test_an_idle_worker_ends_at_once(stack: Stack) -> None:
    """The grace is only an upper limit."""
    stack.env["SEKALI_SHUTDOWN_GRACE"] = "600"
    stack.start(apis=0, sandbox=False)
    # Much less than the grace, even on a busy machine.
    assert stack.workers[0].terminate(timeout=60) == 0


@pytest.mark.release
@pytest.mark.short_timeouts(SEKALI_MAX_LOSSES=100)
def test_rolling_deploys_under_load_lose_and_double_nothing(stack: Stack) -> None:
    """Workers and dispatchers restart in turn, some of them killed."""
    stack.env["SEKALI_SHUTDOWN_GRACE"] = "0.5"
    stack.start(apis=0, sandbox=False, workers=2, dispatchers=2)
    ids = []
    for round in range(2):
        ids += [accept(publish=n % 3 > 0, script=["sleep:0.05"]) for n in range(40)]
        ids += [accept("scripted.split", script=["sleep:1"]) for _ in range(2)]
        for process in (stack.workers[round % 2], stack.dispatchers[round % 2]):
            process.terminate(timeout=60)
            process.start()
        killed = stack.workers[(round + 1) % 2]
        killed.kill()
        killed.start()
    wait_until(
        lambda: Operation.objects.filter(id__in=ids, state="done").count() == len(ids),
        timeout=60,
        message="some operations are lost",
    )
    doubled = [id for id in ids if Effect.objects.filter(operation_id=id, label="").count() != 1]
    assert doubled == []
