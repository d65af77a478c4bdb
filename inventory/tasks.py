"""The Celery tasks that talk to the supplier.

Each task holds a lease, commits its changes once, and then invalidates what the cache has of them.
A temporary error is retried with exponential backoff and jitter. A call whose retries have run out
waits in the dead-letter queue, where an operator can replay it.
"""

from celery import Task, shared_task
from celery.exceptions import SoftTimeLimitExceeded
from django.db import OperationalError

from inventory import stock, supplier
from inventory.caches import INVENTORY, PRODUCT
from inventory.models import Product
from inventory.supplier_dependency import calling_supplier, fetch_snapshot
from inventory.user_inventory import apply_snapshot, lock_inventory_version
from locks import LeaseError, leased
from operations import DependencyError, Refused

TEMPORARY_ERRORS = (DependencyError, LeaseError, OperationalError, SoftTimeLimitExceeded)


@shared_task(
    autoretry_for=TEMPORARY_ERRORS,
    retry_backoff=5,
    retry_jitter=True,
    max_retries=4,
    sekali={
        "atomic": True,  # the changes and the call's result commit together
        "resource": "inventory:user:{user_id}",  # a user's syncs take turns, and use no retry
        "dependencies": ["supplier"],  # calls wait while its circuit breaker is open
        "invalidates": [INVENTORY.on(owner="{user_id}")],
    },
)
@leased("inventory:user:{user_id}", ttl=15)
def sync_inventory(user_id: int, expected_versions: list[int] | None = None) -> dict[str, int]:
    """Fetch what the user owns at the supplier, and apply that snapshot if it is newer.

    ``expected_versions`` comes from the request's ``If-Match``. The view has compared it already,
    but the inventory may have changed while the call waited.
    """
    snapshot = fetch_snapshot(user_id)  # first, so that no row is locked while the supplier is slow
    if expected_versions is not None and lock_inventory_version(user_id) not in expected_versions:
        raise Refused("precondition_failed", "What the request relied on has changed.")
    applied = apply_snapshot(user_id, snapshot)
    return {"revision": snapshot.revision, "applied": applied, "items": len(snapshot.items)}


@shared_task(
    name="inventory.restock",
    bind=True,
    autoretry_for=TEMPORARY_ERRORS,
    retry_backoff=1,
    retry_backoff_max=30,
    retry_jitter=True,
    max_retries=10,
    sekali={
        "atomic": True,
        "dependencies": ["supplier"],
        "invalidates": [PRODUCT.on(sku="{sku}")],
    },
)
@leased("restock:{sku}", ttl=15)
def restock(self: Task, sku: str, up_to: int) -> dict[str, int]:
    """Order what is missing to have ``up_to`` pieces for sale, and add it to the stock.

    Without the lease, two calls would both order the missing pieces. The task's id names the order,
    so a retry gets the delivery whose response was lost, even if nothing is missing any more.
    """
    product = Product.objects.filter(sku=sku).first()
    if product is None:
        raise Refused("unknown_product", "The shop has no such product.")
    missing = max(0, up_to - (product.available - product.reserved))
    with calling_supplier():
        delivered = supplier.order(self.request.id, sku, missing)
    if not stock.restock(product.pk, delivered):
        raise OverflowError(f"The stock of {sku} cannot take {delivered} more pieces.")
    return {"delivered": delivered}
