"""Three ways to read a cached value, from the same server."""

import time

from django.conf import settings
from django.core.cache import cache
from django.test import override_settings

import locks.cache


def load(items: int):
    return [{"sku": f"sku-{n}", "price": n, "tags": ["a", "b"]} for n in range(items)]


def _reader(name):
    if name == "cached":
        return locks.cache.cached(ttl=600)(load)
    if name == "entry":
        return locks.cache.CacheEntry("hits", key="{items}", load=load, ttl=600).get
    return lambda items: cache.get_or_set(f"hits:{items}", lambda: load(items), 600)


def measure(name, items, count):
    """Return the reading process's CPU seconds for one hit."""
    backend = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": settings.SEKALI_REDIS_URL}
    with override_settings(CACHES={"default": backend}):
        read = _reader(name)
        for size in (20, count):  # the first pass warms up
            began = time.process_time()
            for _ in range(size):
                read(items=items)
        return (time.process_time() - began) / count
