"""A request with a key reads an entry that has ``in_transactions=True``."""

from rest_framework.response import Response

from tests.locks.cache.cached_counter import CachedCounter


def test_it_gets_hits_and_stores_nothing(site, cache_server):
    cached = CachedCounter(in_transactions=True)
    cached.put("warm")
    cached.put("cold")
    cached.get("warm")
    site.serve(lambda _: Response([cached.get(name) for name in ("warm", "cold", "cold")]))
    assert site.send().json() == [1, 1, 1]
    assert cached.loads == ["warm", "cold", "cold"]
