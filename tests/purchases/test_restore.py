"""A running platform is restored from a backup, by the commands of the runbook."""

import os
import subprocess
import sys
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import httpx
import pytest
from django.contrib.auth.models import User
from django.utils import timezone
from pytest_django import Settings

from deploy.local import TREE
from operations.http import tokens
from operations.models import Operation
from tests.lab.processes import Stack
from tests.lab.services import Lab
from tests.lab.waiting import wait_until
from tests.purchases.backups import RECOVER, Backup, BaseBackup, Dump
from tests.purchases.market import SKU, Market
from tests.purchases.reconciliation.runs import compare_all, open_drifts
from tests.purchases.restored_server import _same_server_afterwards, use_server
from tests.sandbox.controls import SandboxControls

__all__ = ["_same_server_afterwards"]

pytestmark = pytest.mark.slow


@pytest.fixture(params=[Dump, pytest.param(BaseBackup, marks=pytest.mark.release)])
def backup(request: pytest.FixtureRequest, lab: Lab, database: str) -> Iterator[Backup]:
    made: Backup = request.param(lab)
    yield made
    made.close()


class Customer:
    """Sends purchases, and repeats them all when asked to."""

    def __init__(self, stack: Stack, market: Market) -> None:
        user = User.objects.get(pk=market.customer)
        self._token = tokens.issue(user, "test", timedelta(hours=1))
        self._stack = stack
        self.sent: list[str] = []

    def buy(self, key: str) -> str:
        """Return the id of the operation."""
        headers = {"Authorization": f"Bearer {self._token}", "Idempotency-Key": key}
        url = f"{self._stack.api_urls[-1]}/api/v1/purchases"
        answer = httpx.post(url, json={"sku": SKU}, headers=headers, timeout=120)
        assert answer.status_code in {200, 202}, answer.text
        self.sent.append(key)
        return str(answer.json()["id"])


@pytest.mark.usefixtures("_same_server_afterwards")
def test_after_a_restore_nobody_pays_twice(
    stack: Stack,
    sandbox: SandboxControls,
    backup: Backup,
    settings: Settings,
) -> None:
    """Purchases were made before the moment of the backup, during it and after it."""

    def all_done() -> bool:
        return not Operation.objects.exclude(state="done").exists()

    stack.env["DATABASE_URL"] = backup.begin(stack.env["DATABASE_URL"])
    use_server(stack.env["DATABASE_URL"])
    stack.env["SEKALI_RETRY_BACKOFF"] = "1,2,4,8,8,8,8,8,8,8,8,8"  # Nothing dies during the backup.
    stack.start()
    market = Market.opened(sandbox, pieces=100)
    customer = Customer(stack, market)
    for number in range(5):
        customer.buy(f"before-{number}")
    wait_until(all_done)
    # These are charged, but the platform does not know it yet.
    sandbox.faults(gateway={"mode": "drop_reply", "reads": True})
    for number in range(3):
        customer.buy(f"open-{number}")
    wait_until(lambda: len(market.ledger()) == 8)

    backup_time = timezone.now().isoformat()
    backup.back_up()
    sandbox.faults()
    later = [customer.buy(f"after-{number}") for number in range(5)]
    wait_until(all_done)
    refunded = market.purchase(Operation.objects.earliest("seq").pk)
    sandbox.post("/refunds", payment_intent=refunded.charge)
    charges = [key for key, *_ in market.ledger()]
    assert len(charges) == 13

    for process in (*stack.apis, *stack.workers, *stack.dispatchers):
        process.kill()
    stack.env["DATABASE_URL"] = backup.restore(backup_time)
    use_server(stack.env["DATABASE_URL"])
    for server in (stack.lab.broker, stack.lab.locks, stack.lab.cache):
        server.flush()
    assert Operation.objects.count() == 8
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    env = {**stack.env, "PATH": path, "BACKUP_TIME": backup_time}
    subprocess.run(["bash", "-ec", RECOVER], cwd=TREE, env=env, timeout=300, check=True)
    stack.add_worker(wait=False)
    stack.add_dispatcher()
    stack.add_api()

    for key in list(customer.sent):
        customer.buy(key)
    customer.buy("new")
    wait_until(all_done)
    assert Operation.objects.count() == 14
    assert Operation.objects.filter(pk__in=later).count() == 5
    assert [key for key, *_ in market.ledger()][:-1] == charges
    settings.STRIPE_API_BASE = sandbox.gateway_url
    assert compare_all() == {"repaired": 0, "reported": 1, "windows": 1}
    assert open_drifts() == ["DoneButNotPaid"]
