"""What remote control (``celery control``, Flower) does to operations."""

import uuid
from collections.abc import Iterator
from functools import partial

import pytest

from operations.broker import get_broker
from operations.broker.messages import Outgoing
from operations.kinds import registry
from operations.models import Attempt, Operation
from operations.worker.kind_tasks import REVOKED
from sekali.celery import app
from tests.lab.accepting import accept
from tests.lab.processes import Stack
from tests.lab.scripted.models import Effect
from tests.lab.waiting import wait_until
from tests.operations.worker.threaded.helpers import at_gate, ended, jobs, start

pytestmark = pytest.mark.slow

KIND = "scripted.local"


class Remote:
    def __init__(self, connection: object) -> None:
        self._connection = connection

    def __call__(self, command: str, **arguments: object) -> list[object]:
        """Send a command and return what the workers have answered."""
        replies = app.control.broadcast(
            command,
            arguments=arguments,
            reply=True,
            timeout=60,
            limit=1,
            connection=self._connection,
        )
        assert replies, f"nobody answered {command}"
        return list(replies)


@pytest.fixture
def control(stack: Stack) -> Iterator[Remote]:
    """Remote control of a running worker, which a setting allows."""
    stack.env["WORKER_REMOTE_CONTROL"] = "1"
    stack.start(apis=0, sandbox=False)
    with app.connection_for_write(stack.broker_url) as connection:
        yield Remote(connection)


def state(id: uuid.UUID) -> str:
    return str(Operation.objects.get(pk=id).state)


def test_revoking_a_waiting_operation_cancels_it(stack: Stack, control: Remote) -> None:
    """The row shows it, no message is sent again, and the next operations go on."""
    stack.dispatchers[0].stop()
    first = accept(publish=False, on="r")
    second = accept(publish=False, on="r")
    control("revoke", task_id=str(first))
    stack.dispatchers[0].cont()
    wait_until(lambda: state(second) == "done")
    assert state(first) == "cancelled"
    error = Operation.objects.get(pk=first).error
    assert error is not None
    assert error["category"] == "revoked"
    assert not Effect.objects.filter(operation_id=first).exists()


@pytest.mark.release
def test_revoking_what_was_begun_before_is_not_possible(stack: Stack, control: Remote) -> None:
    """It may have had effects, so it goes on, and the log says so."""
    id = accept(script=["later:1", "later:1", "ok"])
    wait_until(lambda: Operation.objects.get(pk=id).epoch is not None)
    control("revoke", task_id=str(id))
    wait_until(lambda: stack.workers[0].events("task_revoked", cancelled=False))
    Operation.objects.filter(pk=id).update(payload={"script": ["ok"], "label": ""})
    wait_until(lambda: state(id) == "done")


@pytest.mark.release
def test_a_terminated_attempt_is_made_again_and_not_counted(stack: Stack, control: Remote) -> None:
    """The history shows it. Attempts and losses do not count it."""
    id = accept(script=["sleep:30"])
    wait_until(lambda: state(id) == "running")
    Operation.objects.filter(pk=id).update(payload={"script": ["ok"], "label": ""})
    control("revoke", task_id=str(id), terminate=True, signal="SIGKILL")
    wait_until(lambda: state(id) == "done", timeout=15)
    row = Operation.objects.get(pk=id)
    assert (row.attempts, row.losses) == (1, 0)
    outcomes = Attempt.objects.filter(operation_id=id).order_by("epoch")
    assert list(outcomes.values_list("outcome", flat=True)) == ["revoked", "done"]
    assert Effect.objects.filter(operation_id=id).count() == 1


@pytest.mark.release
@pytest.mark.parametrize(("processes", "options"), [(3, ()), (1, ("--threads", "3"))])
def test_one_attempt_is_found_and_terminated_after_a_duplicate(stack, tmp_path, processes, options):
    worker = start(stack, *options, processes=processes, WORKER_REMOTE_CONTROL="1")
    first, second = rows = jobs("atomic", 2, gate=(gate := tmp_path / "gate"))
    at_gate(gate, 2)
    dropped = partial(worker.events, "message_without_attempt", operation_id=str(first.id))
    before = len(dropped())
    get_broker()._send([Outgoing(first.kind, str(first.id), first.kind)])
    wait_until(lambda: len(dropped()) > before)
    with app.connection_for_write(stack.broker_url) as connection:
        control = Remote(connection)
        wait_until(lambda: [len(each) for each in control("active")[0].values()] == [2])
        (found,) = control("query_task", ids=[str(first.id)])[0].values()
        assert [state for state, _ in found.values()] == ["active"]
        control("revoke", task_id=str(first.id), terminate=True)
    assert wait_until(Attempt.objects.filter(outcome="revoked").first).operation_id == first.id
    gate.touch()
    assert ended(rows)[1].state == "done"
    assert Attempt.objects.filter(operation=second).count() == 1


@pytest.mark.release
def test_a_rate_limit_orphans_nothing(stack: Stack, control: Remote) -> None:
    """Operations that wait in the worker are done when the limit is removed."""
    assert "limit set" in str(control("rate_limit", task_name=KIND, rate_limit="60/m"))
    ids = [accept() for _ in range(6)]
    other = accept("scripted.fifo", on="r")
    wait_until(lambda: state(ids[2]) == "done", timeout=10)
    control("rate_limit", task_name=KIND, rate_limit="0")
    for id in [*ids, other]:
        wait_until(lambda id=id: state(id) == "done", timeout=15)  # type: ignore[misc]
        assert Effect.objects.filter(operation_id=id).count() == 1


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


def test_a_message_can_start_nothing_but_attempts(stack: Stack) -> None:
    """Without the settings that allow it. ``celery inspect`` works all the same."""
    stack.start(apis=0, dispatchers=0, sandbox=False)
    with app.connection_for_write(stack.broker_url) as connection:
        remote = Remote(connection)
        assert "WORKER_REMOTE_CONTROL" in str(remote("shutdown"))
        assert "celery.chord_unlock" not in str(remote("registered", builtins=True))
        assert KIND in str(remote("registered"))
        assert "prefetch_count" in str(remote("stats"))
        id = accept(publish=False)
        assert "WORKER_REMOTE_CONTROL" in str(remote("hello", from_node="x", revoked=[str(id)]))
        app.send_task(
            KIND,
            args=[str(id)],
            queue=f"sekali.{registry.get(KIND).queue}",
            headers={REVOKED: True},
            connection=connection,
        )
    wait_until(lambda: state(id) == "done")
