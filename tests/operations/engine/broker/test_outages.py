"""The broker goes down while workers are idle, and while they are busy."""

import threading
from collections.abc import Callable

import pytest

from operations.models import Attempt, Operation
from tests.lab.accepting import accept
from tests.lab.bad_messages import KIND
from tests.lab.brokers import Platform
from tests.lab.scripted.models import Effect
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow

RELEASE = pytest.mark.release


def kill_and_restart(platform: Platform) -> None:
    platform.server.kill()
    platform.server.start()


def freeze_for_a_while(platform: Platform) -> None:
    platform.server.stop()
    threading.Event().wait(3)  # from outside one cannot see whether the workers noticed
    platform.server.cont()


@pytest.mark.in_ci("redis-*")
@pytest.mark.req("B12")
@pytest.mark.parametrize(
    ("platform", "outage", "busy"),
    [
        pytest.param("redis", kill_and_restart, True, id="redis-killed-busy"),
        pytest.param("redis", kill_and_restart, False, id="redis-killed-idle", marks=RELEASE),
        pytest.param("redis", freeze_for_a_while, True, id="redis-frozen-busy"),
        pytest.param("rabbitmq", kill_and_restart, True, id="rabbitmq-killed-busy"),
        pytest.param(
            "rabbitmq", freeze_for_a_while, False, id="rabbitmq-frozen-idle", marks=RELEASE
        ),
        pytest.param("redis", freeze_for_a_while, False, id="redis-frozen-idle", marks=RELEASE),
        pytest.param("rabbitmq", kill_and_restart, False, id="rabbitmq-killed-idle", marks=RELEASE),
        pytest.param(
            "rabbitmq", freeze_for_a_while, True, id="rabbitmq-frozen-busy", marks=RELEASE
        ),
    ],
    indirect=["platform"],
)
def test_workers_survive_an_outage_of_the_broker(
    platform: Platform, outage: Callable[[Platform], None], busy: bool
) -> None:
    """The main process is the same afterwards, and each attempt ran once."""
    stack = platform.stack
    del stack.env["SEKALI_PUBLISH_TIMEOUT"]  # the freeze must outlast it
    stack.start(apis=0, sandbox=False)
    platform.works()
    worker = stack.workers[0]
    ids = [accept(KIND, script=["sleep:3"]) for _ in range(2)] if busy else []
    if busy:
        wait_until(lambda: Operation.objects.filter(pk__in=ids).exclude(epoch=None).count() == 2)
    outage(platform)
    platform.works(timeout=30)
    for id in ids:
        wait_until(lambda id=id: Operation.objects.get(pk=id).state == "done")  # type: ignore[misc]
        assert Effect.objects.filter(operation_id=id).count() == 1
        assert Attempt.objects.filter(operation_id=id).count() == 1
    assert worker.is_running
