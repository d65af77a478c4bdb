"""Adding ``rate`` and ``per`` strands no call, while workers of the previous release still run."""

import pytest

from tests.lab.waiting import wait_until
from tests.own_worker.shop import Shop
from tests.upgrade.test_celery_workers import previous_release

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]

TASKS = """
import os
from operations import Dependency, DependencyError
from operations.models import Operation

limits = {} if "IS_OLD" in os.environ else {"rate": "50/s", "per": "{account}"}
CRM = Dependency("crm", connect_timeout=1, total_timeout=1, **limits)

@shared_task(sekali={"dependencies": ["crm"], "resource": "{account}", "order": "fifo"})
def push(account, wait=0):
    with CRM.call():
        if wait:
            raise DependencyError("crm", retry_after=wait)
"""


def test_each_release_runs_the_calls_of_the_other(
    lab, postgres, broker, locks, tmp_path, tmp_path_factory
):
    old = previous_release(tmp_path, tmp_path_factory) | {"IS_OLD": "1"}
    with Shop(lab, tmp_path / "shop", postgres.create("limits_deploy"), SEKALI="durable") as shop:
        shop.callback(lambda: print(shop.logs()))  # noqa: T201  (shown if the test fails)
        shop.project.append("shop/tasks.py", TASKS)
        shop.python("manage.py", "migrate")
        shop.evaluate("shop.tasks", "[push.delay(1, wait).id for wait in (3600, 0, 0)]")
        shop.evaluate("shop.tasks", "push.delay(2).id", **old)
        new_worker = shop.worker("-c 1", name="new")
        wait_until(lambda: shop.stored_calls()["shop.tasks.push", "done"])
        assert shop.evaluate("shop.tasks", "Operation.objects.filter(throttled=True).count()") == 2

        shop.worker("-c 1", name="old", **old)
        shop.evaluate("shop.tasks", "push.delay(3).id")
        wait_until(lambda: shop.stored_calls()["shop.tasks.push", "done"] >= 2)
        assert new_worker.terminate(timeout=100) == 0
        wait_until(lambda: shop.stored_calls()["shop.tasks.push", "done"] == 4)
