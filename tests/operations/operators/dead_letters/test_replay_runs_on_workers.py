"""Replay runs on real processes, which are killed while they work."""

import pytest

from operations.formats.choices import RunAction
from operations.models import Attempt, DeadLetter, Operation, ReplayRun
from operations.operators.bulk_actions import runs
from operations.operators.bulk_actions.letter_filter import LetterFilter, parse
from operations.operators.bulk_actions.runs import Pace
from tests.lab.accepting import accept, operator, owner
from tests.lab.crash import Crash
from tests.lab.process import revive
from tests.lab.processes import Stack
from tests.lab.scripted.models import Effect
from tests.lab.services import ValkeyServer
from tests.lab.waiting import wait_until
from tests.operations.operators.dead_letters.dead import die, failure, many_dead_letters

pytestmark = pytest.mark.slow

KIND = "scripted.local"
LETTERS = 30
PACE = Pace(canary=5, rate=200, failure_limit=0.5)


def dead(count: int) -> None:
    """Dead operations. Call this before anything runs, or a worker would claim them first."""
    for n in range(count):
        die(accept(KIND, publish=False, label=f"x{n}"), KIND, failure())


def ended(run: ReplayRun) -> bool:
    run.refresh_from_db()
    return run.state == "done"


@pytest.fixture
def quick(stack: Stack) -> Stack:
    """Decisions take effect almost at once."""
    stack.env["SEKALI_UNDO_TIME"] = "0.1"
    return stack


def test_a_run_is_carried_out_once_though_its_dispatchers_die(quick: Stack) -> None:
    """Before and after the commit of a step. Two dispatchers share the run."""
    crash = Crash(quick)
    dead(LETTERS)
    quick.start(apis=0, sandbox=False, workers=1, dispatchers=2)
    points = ("run.decided", "run.committed")
    for point in points:
        crash.arm(point)
    run, _ = runs.start(RunAction.REPLAY, LetterFilter(), operator(), "again", pace=PACE)
    for point in points:
        killed = crash.wait(point)
        revive(next(process for process in quick.dispatchers if process.pid == killed))
    wait_until(lambda: ended(run), timeout=40)
    assert (run.succeeded, run.failed, run.skipped) == (LETTERS, 0, 0)
    assert set(DeadLetter.objects.values_list("state", flat=True)) == {"replayed"}
    assert Effect.objects.count() == LETTERS
    assert Attempt.objects.filter(outcome="done").count() == LETTERS


@pytest.mark.release
@pytest.mark.production_timeouts
def test_a_run_goes_on_after_an_outage_of_the_broker(quick: Stack, broker: ValkeyServer) -> None:
    """What it replayed meanwhile is sent later."""
    dead(LETTERS)
    quick.start(apis=0, sandbox=False)
    broker.stop()
    run, _ = runs.start(RunAction.REPLAY, LetterFilter(), operator(), "again", pace=PACE)
    wait_until(lambda: Operation.objects.filter(state="pending").exists(), timeout=60)
    broker.cont()
    wait_until(lambda: ended(run), timeout=40)
    assert run.succeeded == LETTERS


@pytest.mark.release
def test_new_operations_are_not_held_up_by_a_run(quick: Stack) -> None:
    """Also when each replay takes long: the queue has only as many as workers take soon."""
    many_dead_letters(400, owner())
    Operation.objects.update(payload={"script": ["sleep:0.2"]})
    quick.start(apis=0, sandbox=False)
    run, _ = runs.start(
        RunAction.REPLAY, parse({"kind": KIND}), operator(), "again", pace=Pace(0, 1_000, 1)
    )
    wait_until(lambda: Operation.objects.filter(state="done").count() > 20, timeout=40)
    new = accept(KIND)
    wait_until(lambda: Operation.objects.get(pk=new).state == "done", timeout=8)
    assert not ended(run)
