"""Thousands of operations while processes are killed and connections cut. Each is done once."""

import random
import threading
import uuid
from collections.abc import Callable

import psutil
import pytest

from operations.models import Operation
from tests.lab.accepting import accept, owner
from tests.lab.rabbitmq import RabbitServer
from tests.lab.scripted.models import Effect
from tests.lab.waiting import wait_until
from tests.operations.broker.bad_messages import KIND
from tests.operations.broker.conftest import Platform

pytestmark = [
    pytest.mark.full,
    pytest.mark.short_timeouts(SEKALI_MAX_LOSSES=100),
    pytest.mark.timeout(900),
]


#: Accepted at most while workers are killed.
OPERATIONS = 1_000


def load(count: int) -> list[uuid.UUID]:
    """Accept operations. A quarter of them is published by the dispatcher only."""
    user = owner()
    return [
        accept(KIND, publish=n % 4 != 0, user=user, script=["sleep:0.01"]) for n in range(count)
    ]


def expect_done_once(ids: list[uuid.UUID], timeout: float) -> None:
    """Each operation ends within so many seconds, with one effect."""
    done = Operation.objects.filter(id__in=ids, state="done")
    wait_until(
        lambda: done.count() == len(ids), timeout=timeout, message="some are lost", every=0.2
    )
    effects = Effect.objects.filter(operation_id__in=ids)
    assert effects.count() == effects.values("operation_id").distinct().count() == len(ids)


def expect_empty_queue(platform: Platform) -> None:
    """The broker has no message left."""
    wait_until(lambda: platform.count_ready(KIND) == 0, timeout=30)


def test_worker_mains_are_killed_fifteen_times(platform: Platform) -> None:
    """A random one each time, which is then started again."""
    platform.stack.env["SEKALI_MAX_LOSSES"] = "10"
    platform.stack.start(apis=0, sandbox=False, workers=2)
    killed = 0
    over = threading.Event()

    def kill_now_and_then() -> None:
        nonlocal killed
        while killed < 15 and not over.wait(0.5):
            worker = random.choice(platform.stack.workers)
            if "ready." in worker.output():
                worker.kill()
                worker.start(wait=False)
                killed += 1

    killer = threading.Thread(target=kill_now_and_then)
    killer.start()
    ids: list[uuid.UUID] = []
    try:
        while killer.is_alive():
            if len(ids) < OPERATIONS:
                ids += load(50)
            else:
                killer.join(0.5)
    finally:
        over.set()
        killer.join()
    ids += load(50)
    assert killed == 15
    expect_done_once(ids, timeout=200)
    expect_empty_queue(platform)


def test_connections_are_cut_again_and_again(platform: Platform) -> None:
    """Those of workers and dispatchers."""
    survive(platform, cut_connections, times=20 if platform.is_redis else 5, operations=20)


def cut_connections(platform: Platform) -> None:
    """Close all connections to the broker."""
    if isinstance(platform.server, RabbitServer):
        platform.server.ctl("close_all_connections", "a test")
        return
    with platform.server.client() as client:
        client.execute_command("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")
        client.execute_command("CLIENT", "KILL", "TYPE", "pubsub")


def test_the_broker_is_killed_under_busy_workers(platform: Platform) -> None:
    """Each time it comes back with what it had stored."""
    survive(platform, kill_broker, times=2, operations=100)


def kill_broker(platform: Platform) -> None:
    """Kill the broker, and start it again."""
    platform.server.kill()
    platform.server.start()


def survive(
    platform: Platform, disturb: Callable[[Platform], None], *, times: int, operations: int
) -> None:
    """Disturb two busy workers. The same processes must end all operations.

    :param operations: accepted before each disturbance
    """
    platform.stack.start(apis=0, sandbox=False, workers=2)
    before = [psutil.Process(worker.pid) for worker in platform.stack.workers]
    ids: list[uuid.UUID] = []
    for _ in range(times):
        ids += load(operations)
        disturb(platform)
    ids += load(100)
    expect_done_once(ids, timeout=120)
    assert all(process.is_running() for process in before)
    expect_empty_queue(platform)
