"""Sets what the supplier has, and syncs the stock in the test's own process."""

import uuid
from collections.abc import Mapping

from django.db.models.functions import Now

from operations.models import Operation
from operations.running.attempts import DeliveryOutcome, execute
from tests.lab.accepting import accept, owner
from tests.sandbox.process import SandboxProcess

KIND = "inventory.sync"
USER = "demo"


def tell(supplier: SandboxProcess, revision: int, items: Mapping[str, int]) -> None:
    """Set the items that the supplier returns for the user."""
    listed = [{"sku": sku, "quantity": quantity} for sku, quantity in items.items()]
    snapshot = {"revision": revision, "items": listed}
    supplier.http.put(f"/supplier/users/{USER}", json=snapshot).raise_for_status()


def request(*, precondition: dict[str, object] | None = None) -> uuid.UUID:
    return accept(KIND, publish=False, user=owner(USER), precondition=precondition)


def attempt(id: uuid.UUID) -> DeliveryOutcome:
    Operation.objects.filter(pk=id).update(not_before=Now())
    return execute(id, KIND, process="test:1")


def sync() -> Operation:
    id = request()
    attempt(id)
    return Operation.objects.get(pk=id)
