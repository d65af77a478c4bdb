"""Flower shows the queues of both brokers."""

import httpx
import pytest

from deploy.local.ports import HOST
from tests.lab.accepting import accept, owner
from tests.lab.bad_messages import KIND
from tests.lab.brokers import Platform
from tests.lab.processes import FLOWER_LOGIN, answers
from tests.lab.waiting import wait_until
from tests.operations.engine.pulling.guest_project import django, run, start
from tests.operations.operators.dead_letters.dead import many_dead_letters


@pytest.mark.in_ci("redis")
@pytest.mark.req("C5")
def test_flower_shows_the_length_of_each_queue(platform: Platform) -> None:
    """Also that of dead letters; without a plugin of the broker, and while no worker runs."""
    url = platform.stack.add_flower()
    for _ in range(3):
        accept(KIND)
    many_dead_letters(2, owner())
    answer = httpx.get(f"{url}/api/queues/length", auth=FLOWER_LOGIN, timeout=60)
    lengths = {queue["name"]: queue["messages"] for queue in answer.json()["active_queues"]}
    assert {name: length for name, length in lengths.items() if length} == {
        KIND: 3,
        "dead_letter": 2,
    }
    assert lengths.keys() >= {"purchases.purchase", "celery"}


@pytest.mark.release
@pytest.mark.new_database
def test_flower_shows_workers_and_tasks_under_the_operations_id(platform):
    stack, port = platform.stack, platform.stack.lab.port()
    env = {"GUEST_REDIS_URL": stack.locks_url, "SEKALI_BROKER_URL": stack.broker_url}
    # A second message of the failed operation would be a task that succeeds, under the same id.
    env |= {"SEKALI_LOST_MESSAGE_AGE": "120"}
    django(stack, "sekali_flower", f"--port={port}", FLOWER_BASIC_AUTH="a:b", **env)
    workers = [start(stack, **env) for _ in range(2)]
    wait_until(lambda: answers(f"http://{HOST}:{port}/healthcheck"))
    wait_until(lambda: all("Events of group {task} enabled" in each.output() for each in workers))
    expected = {
        str(run("guest.long").pk): "SUCCESS",
        str(run("guest.pool", text="no such method").pk): "FAILURE",
    }
    with httpx.Client(base_url=f"http://{HOST}:{port}/api", auth=("a", "b"), timeout=60) as api:
        assert api.get("tasks", auth=None).status_code == 401
        wait_until(lambda: {k: v["state"] for k, v in api.get("tasks").json().items()} == expected)
        wait_until(lambda: len(api.get("workers?refresh=1").json()) == 2)
        assert '"guest.long"' in api.get("queues/length").text
