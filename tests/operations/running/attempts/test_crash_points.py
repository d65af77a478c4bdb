"""A process dies at each crash point between acceptance and the end of the operation."""

import os
import signal
import uuid
from pathlib import Path

import pytest
from django.db import transaction

from operations.engine.broker import get_broker
from operations.models import Attempt, Operation
from operations.observability.crashpoints import crash_point
from operations.store.running import steps
from operations.store.waiting.messages import Envelope
from sekali.conf import conf
from tests.lab.accepting import accept
from tests.lab.crash import Crash
from tests.lab.process import revive
from tests.lab.processes import Stack
from tests.lab.scripted.models import Effect
from tests.lab.waiting import wait_until
from tests.operations.running.attempts.running import sql

pytestmark = pytest.mark.slow

WORKER_POINTS = (
    "claim.made",
    "lease.acquired",
    "handler.returned",
    "settle.committed",
    "attempt.over",
)
KINDS = ("scripted.local", "scripted.split")

short_ttls = pytest.mark.short_timeouts(SEKALI_SOFT_TIME_LIMIT=60, SEKALI_TIME_LIMIT=90)


def done_once(id: uuid.UUID) -> None:
    """Wait until the operation is done, and check that its effect happened exactly once."""
    wait_until(
        lambda: Operation.objects.get(pk=id).state == "done",
        message=f"{id} is not done",
    )
    assert Effect.objects.filter(operation_id=id, label="x").count() == 1
    assert Effect.objects.filter(operation_id=id, label="reserved").count() <= 1
    assert Attempt.objects.filter(operation_id=id, outcome="done").count() == 1


@pytest.mark.quick
@pytest.mark.req("B2")
def test_a_worker_child_dies_at_every_point(stack: Stack) -> None:
    """The effect happens once, and soon, since the main process notices the death."""
    crash = Crash(stack)
    stack.start(apis=0, workers=0, sandbox=False)
    # Celery needs seconds to replace a child. With this many the test need not wait for it.
    stack.add_worker(concurrency=len(WORKER_POINTS) * len(KINDS) + 1)
    for point in WORKER_POINTS:
        for kind in KINDS:
            crash.arm(point)
            id = accept(kind, on=f"{point}-{kind}", label="x")
            crash.wait(point)
            done_once(id)


@pytest.mark.release
def test_a_worker_child_dies_between_two_commits_and_before_it_wakes_the_next(
    stack: Stack,
) -> None:
    """The first effect is found again, and the next operation on the resource runs all the same."""
    crash = Crash(stack)
    stack.add_worker(concurrency=4)
    crash.arm("woken.chosen")
    # The second one needs a wake-up only if it is of another kind, and has no message.
    kinds = "scripted.split", "scripted.local"
    ids = [accept(kind, on="r", label="x", publish=False) for kind in kinds]
    get_broker().publish([Envelope(ids[0], "scripted.split")])
    crash.wait("woken.chosen")
    stack.add_dispatcher()
    crash.arm("fence.committed")
    ids.append(accept("scripted.split", label="x"))
    crash.wait("fence.committed")
    for id in ids:
        done_once(id)


@pytest.mark.release
@pytest.mark.req("B2")
@pytest.mark.short_timeouts
def test_a_whole_worker_dies_at_every_point(stack: Stack) -> None:
    """As when a host dies. The operation is rescued after the claim's TTL."""
    crash = Crash(stack)
    stack.start(apis=0, sandbox=False)
    for point in WORKER_POINTS:
        crash.arm(point, "kill-parent")
        id = accept("scripted.split", on=point, label="x")
        crash.wait(point)
        revive(stack.workers[0])
        done_once(id)


def test_a_worker_dies_after_it_received_a_message(stack: Stack) -> None:
    """The message has left the queue, and no child has it yet."""
    crash = Crash(stack)
    stack.start(apis=0, sandbox=False)
    crash.arm("message.taken")
    id = accept("scripted.split", on="r", label="x")
    crash.wait("message.taken")
    revive(stack.workers[0])
    done_once(id)


@pytest.mark.release
@pytest.mark.short_timeouts
def test_a_dispatcher_dies_at_every_point(stack: Stack) -> None:
    """Messages that it only marked as sent count as lost, and are sent."""
    crash = Crash(stack)
    stack.start(apis=0, sandbox=False)
    dispatcher = stack.dispatchers[0]
    for point in ("dispatch.taken", "dispatch.published"):
        crash.arm(point)
        ids = crash.lead_to(point, lambda: accept(publish=False, label="x"))
        crash.wait(point)
        revive(dispatcher)
        for id in ids:
            done_once(id)
    # Rescued, but the lease of the lost attempt is still held.
    crash.arm("lease.acquired", "kill-parent")
    crash.arm("rescue.committed")
    id = accept(on="r", label="x")
    crash.wait("lease.acquired")
    crash.wait("rescue.committed")
    revive(dispatcher)
    revive(stack.workers[0])
    done_once(id)
    # The broker lost all messages, and the dispatcher dies while it repairs that.
    stack.scale_workers(0)
    with transaction.atomic():  # or the dispatcher might pass the point before it is armed
        ids = [accept(label="x") for _ in range(20)]
        crash.arm("broker.forgotten")
        stack.lab.broker.flush()
    crash.wait("broker.forgotten")
    revive(dispatcher)
    stack.scale_workers(1)
    for id in ids:
        done_once(id)


@pytest.mark.req("D2")
@short_ttls
def test_a_worker_stopped_past_its_ttl_comes_back_and_changes_nothing(stack: Stack) -> None:
    """Another worker has finished the operation by then."""
    crash = Crash(stack)
    stack.start(apis=0, sandbox=False, workers=2)
    crash.arm("handler.returned", "stop")
    id = accept("scripted.local", on="r", label="x")
    stopped = crash.wait("handler.returned")
    held = "SELECT count(*) FROM pg_locks WHERE relation = 'scripted_effect'::regclass"
    wait_until(lambda: not sql(held), message="the frozen worker keeps its locks")
    done_once(id)
    _continue(stopped)
    wait_until(
        lambda: any(worker.events("attempt_finished", outcome="lost") for worker in stack.workers),
        message="the stopped worker was to notice that it lost its claim",
    )
    done_once(id)
    assert list(
        Attempt.objects.filter(operation_id=id).order_by("epoch").values_list("outcome", flat=True)
    ) == ["lost", "done"]


@pytest.mark.req("B4")
@short_ttls(DATABASE_IDLE_IN_TRANSACTION_TIMEOUT=3.5, SEKALI_CLAIM_TTL=4)
def test_a_long_attempt_keeps_its_claim_and_lease(stack: Stack) -> None:
    """It runs longer than the TTL of both, and is not rescued."""
    stack.start(apis=0, sandbox=False)
    assert conf.SEKALI_CLAIM_TTL < 5
    id = accept(script=["sleep:5"], on="r", label="x")
    done_once(id)
    assert Attempt.objects.get(operation_id=id).outcome == "done"


def _continue(pid: int) -> None:
    os.kill(pid, signal.SIGCONT)


@pytest.mark.parametrize("what", ["kill", "stop", "kill-parent"])
def test_a_crash_point_is_inert_without_its_directory(
    what: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without ``CRASH_DIR`` no file is looked up, not even in the working directory."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "claim.made").write_text(what)
    crash_point("claim.made")
    assert (tmp_path / "claim.made").exists()


def test_a_worker_child_dies_around_every_type_of_step(stack):
    crash = Crash(stack)
    stack.start(apis=0, workers=0, sandbox=False)
    stack.add_worker(concurrency=9)
    points = ("step.before", "step.ran", "step.committed", "wait.committed")
    for point in points:
        crash.arm(point)
        id = accept("scripted.stepped", label="x")
        crash.wait(point)
        wait_until(Operation.objects.filter(pk=id, waiting__name="go").exists)
        crash.arm(point)
        steps.signal(id, "go")
        crash.wait(point)
        done_once(id)
    assert Effect.objects.filter(label="child").count() == 2 * len(points)
