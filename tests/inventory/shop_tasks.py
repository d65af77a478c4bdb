"""The workers and a client of the shop."""

import os
import sys
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

from django.contrib.auth.models import User

from deploy.local import TREE, platform_commands
from operations.http import tokens
from operations.models import Operation
from tests.inventory.restocking import Manager
from tests.lab.waiting import wait_until

SYNC = "celery:inventory.tasks.sync_inventory"
REVIEW = "celery:inventory.tasks.verify_review"
EVENT = "celery:purchases.tasks.handle_stripe_event"


def add_role(stack, role):
    """Start ``worker`` or ``restocking`` as containers and systemd do."""
    name = f"worker-{len(stack.workers) + 1}"
    env = stack.env | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    argv = [str(TREE / "deploy" / "start"), role, "--hostname", f"{name}@%h", "--concurrency", "2"]
    command = replace(platform_commands.worker(env, name), argv=argv)
    stack.workers.append(stack.process(command, lambda worker: "ready." in worker.output()))
    return stack.workers[-1].start()


def review_calls():
    """Return the calls that verify reviews, and the sorted ids of those reviews."""
    calls = Operation.objects.filter(kind=REVIEW)
    return calls, sorted(call.payload["args"][0] for call in calls)


class Customer(Manager):
    """A new user of the API."""

    def __init__(self, stack, username, **fields):
        self.user = User.objects.create(username=username, **fields)
        self._sandbox = stack.sandbox_url
        super().__init__(stack, tokens.issue(self.user, "test", timedelta(days=1)))

    def own_at_supplier(self, revision):
        """Give the user as many pens as the revision says."""
        snapshot = {"revision": revision, "items": [{"sku": "pen", "quantity": revision}]}
        self.put(f"{self._sandbox}/supplier/users/{self.user}", json=snapshot).raise_for_status()

    def disturb_supplier(self, fault):
        self.put(f"{self._sandbox}/faults", json={"supplier": fault}).raise_for_status()

    def sync(self, key, version=None, **body):
        if_match = {} if version is None else {"If-Match": f'"{version}"'}
        return self.post("inventory/sync", json=body, headers={"Idempotency-Key": key} | if_match)

    def review(self, key, sku="pen"):
        headers = {"Idempotency-Key": key} if key else {}
        return self.post("reviews", json={"sku": sku, "text": "Good."}, headers=headers)

    def pens(self):
        return sum(item["quantity"] for item in self.get("inventory").json()["items"])

    def ended(self, response):
        """Wait for the call of a response, and return its status."""
        path = f"operations/{response.raise_for_status().json()['id']}"
        wait_until(lambda: self.get(path).json()["state"] not in ("pending", "running"), every=0.3)
        return self.get(path).json()
