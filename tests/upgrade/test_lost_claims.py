"""A new worker rescues the calls of an old one that was killed for the upgrade."""

import pytest

from tests.lab.waiting import wait_until
from tests.own_worker.shop import OwnWorkerShop
from tests.upgrade.releases import previous_release

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]

TASKS = """
import time
from pathlib import Path

def hang_once(name):
    if not Path(name).exists():
        Path(name).touch()
        time.sleep(600)

@shared_task(sekali={"rerun_lost": True, "resource": "safe"})
def safe():
    hang_once("safe.began")

@shared_task(sekali={"rerun_lost": False})
def unsafe():
    hang_once("unsafe.began")
"""


def test_a_new_worker_rescues_them(lab, postgres, broker, locks, tmp_path, tmp_path_factory):
    old = previous_release(tmp_path, tmp_path_factory)
    # The resource's lease outlasts the test, unless the rescuer releases it by the claim's name.
    env = {"SEKALI": "durable", "SEKALI_CLAIM_TTL": "16", "SEKALI_LEASE_TTL": "3600"}
    with OwnWorkerShop(lab, tmp_path / "shop", postgres.create("lost_claims"), **env) as shop:
        shop.callback(lambda: print(shop.logs()))  # noqa: T201  (shown if the test fails)
        shop.project.append("shop/tasks.py", TASKS)
        shop.python("manage.py", "migrate", **old)
        worker = shop.worker("-c 2", name="first", **old)
        ids = shop.evaluate("shop.tasks", "[safe.delay().id, unsafe.delay().id]", **old)
        wait_until(lambda: len(list(shop.path.glob("*.began"))) == 2)
        pid = worker.pid
        worker.kill()

        shop.python("manage.py", "migrate")
        shown = shop.python("manage.py", "sekali", "calls", "show", ids[0])
        assert f"first@test (main process {pid})" in shown
        shop.worker("-c 1", name="second")
        shop.wait_until_settled()
        ends = {("shop.tasks.safe", "done"): 1, ("shop.tasks.unsafe", "dead"): 1}
        assert shop.stored_calls() == ends
