"""Sets what the supplier has, and syncs the stock in the test's own process."""

from collections.abc import Mapping

from inventory.tasks import sync_inventory
from operations import testing
from operations.models import Operation
from tests.lab.accepting import owner
from tests.sandbox.process import SandboxProcess

USER = "demo"


def tell(supplier: SandboxProcess, revision: int, items: Mapping[str, int]) -> None:
    """Set the items that the supplier returns for the user."""
    listed = [{"sku": sku, "quantity": quantity} for sku, quantity in items.items()]
    snapshot = {"revision": revision, "items": listed}
    supplier.http.put(f"/supplier/users/{USER}", json=snapshot).raise_for_status()


def request(versions: list[int] | None = None) -> Operation:
    user = owner(USER)
    return Operation.objects.get(pk=sync_inventory.apply_async([user, versions], owner=user).id)


def sync(versions: list[int] | None = None) -> Operation:
    """Run a new call to its end, with all its retries."""
    call = request(versions)
    testing.drain(skip_waits=True, raise_errors=False)
    call.refresh_from_db()
    return call
