"""``sekali_flower`` shows the project's own workers, its queues and its dead letters."""

import httpx
import pytest

from deploy.local.ports import HOST
from tests.lab.waiting import PATIENCE, wait_until

pytestmark = pytest.mark.release

OPERATIONS = """
from operations import operation

@operation("shop.greet")
def greet():
    pass
"""


@pytest.mark.parametrize("has_operations", [False, True], ids=["only tasks", "two brokers"])
def test_one_flower_shows_all_workers_tasks_and_queues(new_shop, lab, has_operations):
    shop, port = new_shop("durable", FLOWER_BASIC_AUTH="a:b"), lab.port()
    url, names, workers = f"http://{HOST}:{port}", {"shop@test"}, []
    states = {"shop.tasks.add": "SUCCESS", "shop.tasks.broken": "FAILURE"}
    if has_operations:
        shop.project.append("shop/operations.py", OPERATIONS)
        workers.append(shop.project.start("manage.py sekali_worker -c 1 -n own@test"))
        names.add("own@test")
        states["shop.greet"] = "SUCCESS"
    workers.append(shop.worker("-c 1 -Q celery"))
    shop.project.start(f"manage.py sekali_flower --port {port}", url=f"{url}/healthcheck")

    def ask(path):
        options = {"auth": ("a", "b"), "timeout": PATIENCE, "trust_env": False}
        return httpx.get(f"{url}/api/{path}", **options).raise_for_status().json()

    def lengths():
        queues = ask("queues/length")["active_queues"]
        return {queue["name"]: queue["messages"] for queue in queues if queue["messages"]}

    wait_until(lambda: ask("workers?status=1").keys() == names, every=0.5)  # from their events
    wait_until(lambda: ask("workers?refresh=1").keys() == names)  # from their replies
    wait_until(lambda: all("Events of group {task} enabled" in each.output() for each in workers))
    shop.evaluate("shop.tasks", "[add.delay(1, 2).id, broken.delay().id, routed.delay().id]")
    if has_operations:
        shop.evaluate("shop.operations", "str(greet.enqueue().id)")

    def shown_states():
        return {task["name"]: task["state"] for task in ask("tasks").values()}

    wait_until(lambda: shown_states() == states, every=0.5)
    wait_until(lambda: lengths() == {"dead_letter": 1, "reports": 1}, every=0.5)
