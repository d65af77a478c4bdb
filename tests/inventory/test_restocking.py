"""The shop's Celery task, from its endpoint to the supplier."""

import json
from contextlib import closing

import pytest

from deploy.local import platform_commands
from operations.controls import workers
from tests.inventory.restocking import Manager, add_restocking_worker
from tests.lab.waiting import PATIENCE, wait_until
from tests.sandbox.controls import SandboxControls

pytestmark = pytest.mark.slow

EXTRA_TASKS = """
from celery import shared_task
from operations.celery import DurableTask

@shared_task(base=DurableTask)
def wrap():
    pass
"""


def test_without_the_setting_the_shop_needs_no_celery_worker(client):
    assert workers.needed_roles() == [workers.Role.SEKALI_WORKER]
    assert client.post("/api/v1/inventory/restock").status_code == 404


def test_a_durable_task_of_an_extra_app_keeps_its_queue(stack, tmp_path):
    (tmp_path / "gifts").mkdir()
    (tmp_path / "gifts" / "tasks.py").write_text(EXTRA_TASKS)
    stack.env |= {"RESTOCKING": "1", "EXTRA_APPS": "gifts", "PYTHONPATH": str(tmp_path)}
    code = (
        "from operations.kinds import registry as r; print(r.get('celery:gifts.tasks.wrap').queue)"
    )
    assert stack.manage("shell", "-v0", "-c", code).strip() == "housekeeping"


@pytest.mark.release
def test_missing_pieces_are_ordered_once_and_only_by_those_who_may(stack):
    stack.env |= {"RESTOCKING": "1", "WORKER_REMOTE_CONTROL": "1"}
    tokens = json.loads(stack.manage("demo"))
    stack.start(workers=0, dispatchers=0)
    add_restocking_worker(stack)
    stats = platform_commands.celery(stack.env, "inspect", "stats")  # as Flower asks
    wait_until(lambda: "max-concurrency" in stack.lab.launcher.run(stats, PATIENCE).stdout)
    with (
        Manager(stack, tokens["USER_TOKEN"]) as manager,
        Manager(stack, tokens["OTHER_TOKEN"]) as customer,
        closing(SandboxControls(stack.sandbox_url)) as supplier,
    ):

        def ended(*request):
            wait_until(lambda: manager.restock(*request).status_code == 200, every=0.5)
            return manager.restock(*request).json()

        assert customer.restock("a", "sku-scarce", 20).status_code == 403
        assert manager.restock("a", "sku-scarce", 0).status_code == 400
        assert ended("a", "no such", 20)["error"]["code"] == "unknown_product"

        assert manager.for_sale("sku-scarce") == 10
        supplier.faults(supplier={"mode": "slow", "delay_s": 0.5})
        for key in "bc":
            assert manager.restock(key, "sku-scarce", 20).status_code == 202
        delivered = [ended(key, "sku-scarce", 20)["result"]["delivered"] for key in "bc"]
        assert sorted(delivered) == [0, 10]
        wait_until(lambda: manager.for_sale("sku-scarce") == 20)

        supplier.faults(supplier={"mode": "drop_reply", "count": 1})
        assert ended("d", "sku-scarce", 25)["result"] == {"delivered": 5}
        assert sorted(each["quantity"] for each in supplier.deliveries()) == [0, 5, 10]
