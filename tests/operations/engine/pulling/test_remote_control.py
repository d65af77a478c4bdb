"""What remote control (``celery control``, Flower) does to operations."""

import uuid

import pytest

from operations.engine.broker import selection
from operations.models import Attempt, Operation
from tests.lab.accepting import accept
from tests.lab.processes import Stack
from tests.lab.scripted.models import Effect
from tests.lab.waiting import PATIENCE, wait_until
from tests.operations.engine.pulling.threaded.helpers import at_gate, ended, jobs, start

pytestmark = pytest.mark.slow


def control(command: str, **arguments: object) -> object:
    """Send a command and return what the worker has answered."""
    (reply,) = selection.application().control.broadcast(
        command, arguments=arguments, reply=True, timeout=PATIENCE, limit=1
    )
    return next(iter(reply.values()))


def state(id: uuid.UUID) -> str:
    return str(Operation.objects.get(pk=id).state)


def test_revoking_a_waiting_operation_cancels_it(stack: Stack) -> None:
    """As with ``celery control``, which tells only the workers. The next call goes on."""
    start(stack, WORKER_REMOTE_CONTROL="1")
    first = accept(script=["later:600", "ok"], on="r")
    wait_until(Operation.objects.filter(pk=first, state="pending", epoch__isnull=False).exists)
    control("revoke", task_id=str(first))
    wait_until(lambda: state(first) == "cancelled")
    second = accept(on="r")
    wait_until(lambda: state(second) == "done")
    assert not Effect.objects.filter(operation_id=first).exists()


def test_the_applications_revoke_cancels_and_terminates_operations(stack: Stack) -> None:
    """A plain ``celery flower`` calls it."""
    revoke, waiting = selection.application().control.revoke, accept()
    revoke(str(waiting))
    assert state(waiting) == "cancelled"
    start(stack, WORKER_REMOTE_CONTROL="1")
    running = accept(script=["sleep:600"])
    wait_until(lambda: state(running) == "running")
    revoke(str(running), terminate=True)
    wait_until(lambda: state(running) == "cancelled")
    assert not Effect.objects.exists()


def test_a_terminated_attempt_is_made_again_and_not_counted(stack: Stack) -> None:
    """The history shows it. Attempts and losses do not count it."""
    start(stack, WORKER_REMOTE_CONTROL="1")
    id = accept(script=["sleep:600"])
    wait_until(lambda: state(id) == "running")
    Operation.objects.filter(pk=id).update(payload={"script": ["ok"], "label": ""})
    (turn,) = wait_until(lambda: control("active"))
    control("revoke", task_id=turn["id"], terminate=True)
    wait_until(lambda: state(id) == "done")
    row = Operation.objects.get(pk=id)
    assert (row.attempts, row.losses) == (1, 0)
    outcomes = Attempt.objects.filter(operation_id=id).order_by("epoch")
    assert list(outcomes.values_list("outcome", flat=True)) == ["revoked", "done"]
    assert Effect.objects.filter(operation_id=id).count() == 1


@pytest.mark.release
@pytest.mark.parametrize(("processes", "options"), [(3, ()), (1, ("--threads", "3"))])
def test_terminating_one_turn_spares_the_others(stack, tmp_path, processes, options):
    start(stack, *options, processes=processes, WORKER_REMOTE_CONTROL="1")
    first, second = rows = jobs("atomic", 2, gate=(gate := tmp_path / "gate"))
    at_gate(gate, 2)
    first.refresh_from_db()
    (turn,) = wait_until(lambda: [t for t in control("active") if t["id"] in first.claimed_by])
    control("revoke", task_id=turn["id"], terminate=True)
    assert wait_until(Attempt.objects.filter(outcome="revoked").first).operation_id == first.id
    gate.touch()
    assert ended(rows)[1].state == "done"
    assert Attempt.objects.filter(operation=second).count() == 1


@pytest.mark.release
def test_a_worker_of_the_same_name_works_too(stack: Stack) -> None:
    """Claims of two workers with one name differ by the process."""
    stack.start(apis=0, sandbox=False, workers=2)
    twin = stack.workers[1]
    command = stack.workers[0].command
    twin.terminate()
    twin.command = command
    twin.start()
    for _ in range(4):
        accept(script=["sleep:60"])
    running = Operation.objects.filter(state="running")
    wait_until(lambda: running.values("claimed_by").distinct().count() == 4)
