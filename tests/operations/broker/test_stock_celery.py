"""Negative controls: unchanged Celery fails where the platform does not."""

import pytest

from operations.models import DeadLetter, Operation
from tests.lab.accepting import accept
from tests.lab.crash import Crash
from tests.lab.process import Process
from tests.lab.processes import Stack
from tests.lab.waiting import wait_until
from tests.operations.broker.bad_messages import DEAD_QUEUE, KIND, QUEUE, Bad, everywhere, in_lists

pytestmark = pytest.mark.release


def start_stock(stack: Stack) -> Process:
    stack.start(apis=0, sandbox=False, workers=0)
    return stack.add_worker(env={"EXTRA_APPS": "tests.lab.scripted,tests.lab.plain_celery"})


def named(name: str) -> Bad:
    return next(bad for bad in everywhere() + in_lists() if bad.name == name)


@pytest.mark.parametrize("name", ["no JSON", "body is an object"])
def test_control_an_unreadable_message_ends_a_stock_worker(stack: Stack, name: str) -> None:
    worker = start_stock(stack)
    with stack.lab.broker.client() as client:
        client.lpush(QUEUE, named(name).as_item)
        wait_until(lambda: not worker.is_running, timeout=15)
    assert worker.returncode == 1


def test_control_a_stock_worker_loses_unreadable_messages(stack: Stack) -> None:
    """No dead letter is left."""
    start_stock(stack)
    with stack.lab.broker.client() as client:
        client.lpush(QUEUE, named("bytes for a body").as_item, named("unknown task").as_item)
        wait_until(
            lambda: client.llen(QUEUE) == 0 and client.hlen("sekali.unacked") == 0, timeout=15
        )
        id = accept(KIND)
        wait_until(lambda: Operation.objects.get(pk=id).state == "done")
        assert client.llen(DEAD_QUEUE) == 0
    assert not DeadLetter.objects.exists()


def test_a_message_is_not_lost_with_a_worker_of_the_platform(stack: Stack) -> None:
    """The broker forgets what a killed worker has taken. The dispatcher sends it again."""
    crash = Crash(stack)
    stack.start(apis=0, sandbox=False, dispatchers=0)
    crash.arm("message.taken")
    id = accept(KIND)
    wait_until(lambda: not stack.workers[0].is_running)
    with stack.lab.broker.client() as client:
        assert not client.exists(QUEUE, "sekali.unacked")
    stack.add_worker()
    stack.add_dispatcher()
    wait_until(lambda: Operation.objects.get(pk=id).state == "done")


def test_control_a_busy_stock_worker_ends_with_its_broker(stack: Stack) -> None:
    """A worker of the platform does not."""
    worker = start_stock(stack)
    accept(KIND, script=["sleep:5"])
    wait_until(lambda: Operation.objects.filter(state="running").exists(), timeout=15)
    stack.lab.broker.kill()
    wait_until(lambda: not worker.is_running, timeout=20)
    assert worker.returncode == 1
