"""Three ways to read a cached value, from the same server."""

import time

from django.conf import settings
from django.core.cache import cache
from django.test import override_settings

import locks.cache


def load(items: int, page: int):
    return [{"sku": f"sku-{n}", "price": n, "tags": ["a", "b"]} for n in range(items)]


def _reader(name):
    if name == "cached":
        return locks.cache.cached(ttl=600)(load)
    if name == "entry":
        return locks.cache.CacheEntry("hits", key="{items}:{page}", load=load, ttl=600).get
    return lambda items, page: cache.get_or_set(
        f"hits:{items}:{page}", lambda: load(items, page), 600
    )


def measure(name, items, count, keys):
    """Return the reading process's CPU seconds for one hit, reading ``keys`` values in turn."""
    backend = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": settings.SEKALI_REDIS_URL}
    with override_settings(CACHES={"default": backend}):
        read = _reader(name)
        for size in (max(20, keys), count):  # the first pass warms up
            began = time.process_time()
            for n in range(size):
                read(items=items, page=n % keys)
        return (time.process_time() - began) / count
