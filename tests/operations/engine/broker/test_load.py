"""Operations while processes are killed and connections cut. Each is done once."""

from collections.abc import Callable
from contextlib import suppress
from itertools import cycle

import pytest

from operations.calling.broker.errors import BrokerUnavailable
from operations.models import Operation
from tests.lab.accepting import accept, owner
from tests.lab.bad_messages import KIND
from tests.lab.brokers import Platform
from tests.lab.rabbitmq import RabbitServer
from tests.lab.scripted.models import Effect
from tests.lab.suites import in_ci_on
from tests.lab.waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.short_timeouts(SEKALI_MAX_LOSSES=100),
    pytest.mark.timeout(900),
    pytest.mark.new_database,
]

#: Operations that are accepted before each disturbance: more than the workers take at once.
BATCH = 24


def load(count: int) -> None:
    """Accept operations, and return when workers have begun with them.

    A quarter of them is published by the dispatcher only.
    """
    user = owner()
    earlier = list(Operation.objects.values_list("pk", flat=True))
    for n in range(count):
        with suppress(BrokerUnavailable):  # it is stored, and the dispatcher sends it
            accept(KIND, publish=n % 4 != 0, user=user, script=["sleep:0.1"])
    begun = Operation.objects.exclude(pk__in=earlier).exclude(started_at=None)
    wait_until(begun.exists, message="the workers do not go on")


def survive(platform: Platform, disturb: Callable[[Platform], None], *, times: int) -> None:
    """Disturb two busy workers. All operations end, each with one effect."""
    platform.stack.start(apis=0, sandbox=False, workers=2)
    for _ in range(times):
        load(BATCH)
        disturb(platform)
    load(BATCH)
    accepted = (times + 1) * BATCH
    done = Operation.objects.filter(state="done")
    wait_until(lambda: done.count() == accepted, timeout=200, message="some are lost", every=0.2)
    assert Effect.objects.count() == Effect.objects.values("operation_id").distinct().count()
    assert Effect.objects.count() == accepted
    assert all(worker.is_running for worker in platform.stack.workers)
    wait_until(lambda: platform.count_ready(KIND) == 0)


@pytest.mark.release
@pytest.mark.parametrize("platform", ["redis", "rabbitmq"], indirect=True)
@pytest.mark.parametrize("times", [4, 15])
def test_workers_are_killed_again_and_again(platform: Platform, times: int) -> None:
    """They take turns, and each is started again."""
    workers = cycle(range(2))

    def kill_a_worker(platform: Platform) -> None:
        worker = platform.stack.workers[next(workers)]
        worker.kill()
        worker.start()

    survive(platform, kill_a_worker, times=times)


@in_ci_on("rabbitmq")
def test_connections_are_cut_again_and_again(platform: Platform) -> None:
    """Those of workers and dispatchers."""
    survive(platform, cut_connections, times=6 if platform.is_redis else 3)


def cut_connections(platform: Platform) -> None:
    """Close all connections to the broker."""
    if isinstance(platform.server, RabbitServer):
        platform.server.close_connections()
        return
    with platform.server.client() as client:
        client.execute_command("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")
        client.execute_command("CLIENT", "KILL", "TYPE", "pubsub")


@in_ci_on("redis")
def test_the_broker_is_killed_under_busy_workers(platform: Platform) -> None:
    """Each time it comes back with what it had stored."""
    survive(platform, kill_broker, times=2 if platform.is_redis else 1)


def kill_broker(platform: Platform) -> None:
    """Kill the broker, and start it again."""
    platform.server.kill()
    platform.server.start()
