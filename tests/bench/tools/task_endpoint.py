"""A Celery task behind ``SubmitView``, with retries, a lease and an invalidation."""

from tests.bench.tools.celery import app  # isort: skip  (it sets Django up)

from locks import LeaseHeld, LeaseLost, LeaseUnavailable, leased
from locks.cache import CacheEntry
from tests.bench.shop import work
from tests.bench.shop.models import Product


def load_stock(sku: str):
    return Product.objects.get(sku=sku).reserved


STOCK = CacheEntry("stock", key="{sku}", load=load_stock, ttl=60, tolerates=60, source="Product")


@app.task(
    autoretry_for=(LeaseHeld, LeaseLost, LeaseUnavailable),
    sekali={"invalidates": [STOCK.on(sku="{sku}")]},
    **work.ENDPOINT_TASK,
)
@leased("stock:{sku}", ttl=30)
def sell(sku, quantity):
    return work.sell(sku, quantity)


def view():
    from operations.api import SubmitView

    return SubmitView.as_view(kind=sell, serializer_class=work.PurchaseRequest)
