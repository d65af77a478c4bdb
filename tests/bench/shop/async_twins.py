"""``@cached`` and ``@idempotent`` on an ``async def``, each beside the same on a plain function."""

import asyncio
import itertools
import time
import uuid
from functools import partial
from statistics import median

from asgiref.sync import sync_to_async
from django.core.handlers.asgi import ASGIHandler
from django.http import JsonResponse
from django.test import override_settings
from django.urls import path

from locks.cache import cached
from operations.api import idempotent
from tests.bench.shop.cache_hits import load
from tests.bench.shop.models import Order

#: The turns of each twin, after one that warms up.
TURNS = 20
_ORDER = {"user_id": 1, "sku": "sku-1", "quantity": 1}
_pages = itertools.count()


async def aload(items: int, page: int):
    return load(items, page)


def order(_request, items):
    return JsonResponse({"id": Order.objects.create(**_ORDER).pk, "items": load(items, 0)})


async def aorder(_request, items):
    return JsonResponse({"id": (await Order.objects.acreate(**_ORDER)).pk, "items": load(items, 0)})


urlpatterns = [
    path(f"{view.__name__}/<int:items>", idempotent(atomic=True)(view)) for view in (order, aorder)
]


async def _post(application, url):
    headers = [(b"host", b"127.0.0.1"), (b"idempotency-key", uuid.uuid4().hex.encode())]
    scope = {"type": "http", "method": "POST", "path": url, "headers": headers}
    received, sent = asyncio.Queue(), asyncio.Queue()
    received.put_nowait({"type": "http.request"})
    await application(scope, received.get, sent.put)
    assert sent.get_nowait()["status"] == 200


def _twins(action, items):
    """Return the plain and the async way to do something once."""
    if action == "request":
        return [partial(_post, ASGIHandler(), f"/{name}/{items}") for name in ("order", "aorder")]

    async def read(function):
        await function(items, 0 if action == "hit" else next(_pages))

    # The values of an earlier round must not turn misses into hits.
    plain, awaited = (
        cached(ttl=60, name=f"{f.__name__}-{uuid.uuid4().hex}")(f) for f in (load, aload)
    )
    return partial(read, sync_to_async(plain)), partial(read, awaited)


async def _take_turns(twins, count):
    seconds = {twin: [] for twin in twins}
    for turn in range(1 + TURNS):
        for twin in twins[::-1] if turn % 2 else twins:
            began = time.process_time()
            for _ in range(count):
                await twin()
            seconds[twin].append((time.process_time() - began) / count)
    return [each[1:] for each in seconds.values()]


def measure(action, items, count):
    """Return this process's CPU seconds for the async twin, and the median ratio to the plain one.

    :param count: the hits, misses or requests in each turn
    """
    with override_settings(ROOT_URLCONF=__name__):
        plain, awaited = asyncio.run(_take_turns(_twins(action, items), count))
    return median(awaited), median(own / base for own, base in zip(awaited, plain, strict=True))
