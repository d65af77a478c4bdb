"""The shop's Celery task, from its endpoint to the supplier."""

import json
from contextlib import closing

import pytest

from deploy.local import platform_commands
from tests.inventory.restocking import Manager
from tests.lab.waiting import PATIENCE, wait_until
from tests.sandbox.controls import SandboxControls

pytestmark = pytest.mark.release


def test_missing_pieces_are_ordered_once_and_only_by_those_who_may(stack):
    stack.env["WORKER_REMOTE_CONTROL"] = "1"
    tokens = json.loads(stack.manage("demo"))
    stack.start(workers=0, dispatchers=0)
    stack.add_celery_worker()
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
