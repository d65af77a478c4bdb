"""The Celery task that fills up a product's stock."""

from celery import Task

from inventory import stock, supplier
from inventory.caches import PRODUCT
from inventory.models import Product
from inventory.operations import SUPPLIER, calling_supplier
from inventory.restocking.celery import app
from locks import LeaseHeld, LeaseLost, LeaseUnavailable, leased
from operations import DependencyError, Refused


@app.task(  # type: ignore[untyped-decorator]
    name="inventory.restock",
    bind=True,
    shared=False,
    autoretry_for=(DependencyError, LeaseHeld, LeaseLost, LeaseUnavailable),
    retry_backoff=1,
    retry_backoff_max=30,
    retry_jitter=True,
    max_retries=10,
    sekali={
        "atomic": True,
        "dependencies": [SUPPLIER.name],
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
