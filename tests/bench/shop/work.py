"""The bodies of the jobs, which all tools share."""

import asyncio
import gc
import os
from functools import cache
from urllib.parse import urlsplit

from asgiref.sync import async_to_sync
from django.db import connection, transaction
from django.db.models import F
from rest_framework import serializers

from tests.bench.shop import CUSTOMERS
from tests.bench.shop.models import Order, Payment, Product

#: The options of a Celery task behind an endpoint. Its client asks for the result.
ENDPOINT_TASK = {"retry_backoff": 1, "retry_jitter": True, "ignore_result": False}


class PurchaseRequest(serializers.Serializer):
    sku = serializers.CharField(max_length=64)
    quantity = serializers.IntegerField(min_value=1, max_value=10**9)


@cache
def _tally():
    return os.open(os.environ["BENCH_TALLY"], os.O_WRONLY | os.O_APPEND)


def count_job(jobs=1):
    """Append a byte to a file, so that watching a drain puts no load on the servers."""
    os.write(_tally(), b"." * jobs)


def pay(order):
    reserved = F("reserved") + order.quantity
    if not Product.objects.filter(sku=order.sku, available__gte=reserved).update(reserved=reserved):
        raise RuntimeError(f"{order.sku} is sold out")
    Payment.objects.create(order=order, amount=order.quantity)
    count_job()


def purchase(number: int):
    """Four queries in one transaction. A job may be delivered twice, so it checks the status."""
    with transaction.atomic(savepoint=False):
        order = Order.objects.get(pk=number)
        if order.status == "pending":
            Order.objects.filter(pk=number).update(status="done")
            pay(order)


def sell(sku, quantity):
    """A purchase whose view has stored no order: three queries in one transaction."""
    with transaction.atomic(savepoint=False):
        customer = 1 + quantity % CUSTOMERS
        order = Order.objects.create(user_id=customer, sku=sku, quantity=quantity, status="done")
        pay(order)
    return order.pk


def noop(number: int):
    count_job()


def collect(number: int):
    """A query and a full garbage collection, which a task that reads many rows would cause."""
    Product.objects.exists()
    gc.collect()
    count_job()


def step(number):
    return Order.objects.create(user_id=1 + number % CUSTOMERS, sku="step", quantity=1).pk


def record(number: int):
    step(number)
    count_job()


def record_all(numbers: list[int]) -> None:
    """The rows that ``record`` would store, in one statement."""
    Order.objects.bulk_create(
        Order(user_id=1 + number % CUSTOMERS, sku="step", quantity=1) for number in numbers
    )
    count_job(len(numbers))


def pooled_step(number):
    """A peer's step on threads. Django keeps a connection of its pool until it is closed."""
    try:
        return step(number)
    finally:
        connection.close()


@cache
def _http():
    import urllib3  # only the workers that make calls pay for its memory

    return urllib3.PoolManager(maxsize=1000, retries=False, timeout=600)


def call_service():
    return _http().request("GET", os.environ["BENCH_SERVICE"]).status


async def awaiting(number):
    """Makes a connection for its request, since ``wrapping`` has no loop on which to keep one."""
    url = urlsplit(os.environ["BENCH_SERVICE"])
    reader, writer = await asyncio.open_connection(url.hostname, url.port)
    writer.write(f"GET {url.path} HTTP/1.1\r\n\r\n".encode())
    await reader.readuntil(b"ok")
    writer.close()
    count_job()


def wrapping(number):
    async_to_sync(awaiting)(number)


def waiting(number):
    """A peer's job that writes a row, waits for a service and writes another."""
    pooled_step(number)
    call_service()
    pooled_step(number)
    count_job()
