"""Correct code, in which a type checker must find nothing."""

from datetime import timedelta
from typing import assert_type

from celery import Celery, shared_task

import sekali
from locks import Lease, LeaseHeld, LeaseLost, LeaseUnavailable, leased
from locks.cache import CacheEntry, cached
from operations import Dependency, DependencyError, Refused, current_claim, operation
from operations.celery import make_durable, task_options

app = Celery("shop")
make_durable(app, keep_arguments=timedelta(days=7))


def load_stock(sku: str) -> int:
    return len(sku)


@cached(ttl=60)
def price(sku: str, currency: str = "EUR") -> int:
    return len(sku + currency)


@cached(ttl=60)
async def rate(currency: str) -> float:
    return len(currency) / 2


async def refresh_rate() -> None:
    await rate.ainvalidate("EUR")
    await price.ainvalidate_all()
    assert_type(await rate("EUR"), float)


STOCK = CacheEntry("stock", key="{sku}", load=load_stock, ttl=600, tolerates=600, source="Product")
SUPPLIER = Dependency("supplier", connect_timeout=2, total_timeout=10)


@shared_task(
    autoretry_for=(DependencyError, LeaseHeld, LeaseLost, LeaseUnavailable),
    retry_backoff=5,
    retry_jitter=True,
    max_retries=10,
    **task_options(dependencies=["supplier"], invalidates=[STOCK.on(sku="{sku}")]),
)
@leased("stock:{sku}", ttl=30)
def refresh_stock(sku: str) -> int:
    with SUPPLIER.call():
        quantity = load_stock(sku)
    if not quantity:
        raise Refused("discontinued", "The supplier no longer has this product.")
    return quantity


@shared_task(**task_options(steps=True))
def count_stock(sku: str) -> int:
    return current_claim().step("count", load_stock, sku)


@app.task(**task_options(resource="order:{order_id}", order="fifo"))
def ship(order_id: int) -> None: ...


@shared_task(bind=True, **task_options(atomic=True))
def remind(self, order_id: int) -> None: ...


@leased("feed:{pk}", ttl=30)
def import_feed(pk: int, *, lease: Lease) -> None: ...


@leased("feed:{pk}", ttl=30, if_held="skip")
def poll_feed(pk: int) -> int:
    return pk


@operation
def add_points(customer_id: int, points: int) -> int:
    return points


def call_them() -> None:
    assert_type(refresh_stock.delay("pen").get(), int)
    assert_type(poll_feed(7), int | None)
    assert_type(add_points.using(key="order-4711").enqueue(7, points=50).result, int | None)
    assert_type(STOCK.get(sku="pen"), int | None)
    assert_type(price("pen"), int)
    price.invalidate("pen", currency="CHF")
    task_options(invalidates=[price.on(sku="{sku}")])
    count_stock.delay(sku=sekali.__version__)
    ship.apply_async((7,), countdown=5)
    remind.delay(7)
    import_feed(7)
    assert_type(poll_feed(7), int | None)
