"""Fixtures for the tests of the cache."""

from collections.abc import Iterator

import pytest
from django.db import connection, connections
from pytest_django import DjangoDbBlocker, Settings

from locks.cache import consistency_audit
from locks.cache.definition import definitions
from locks.models import InvalidationRecord
from tests.lab.proxy import Proxy
from tests.lab.scripted.models import Counter
from tests.lab.services import ValkeyServer
from tests.locks.cache.cached_counter import CachedCounter
from tests.locks.cache.cached_function import CounterFunction
from tests.locks.cache.proxied_cache import proxied_cache


@pytest.fixture
def source(django_db_setup: None, django_db_blocker: DjangoDbBlocker) -> Iterator[None]:
    """The database with real commits. Counters and records are empty."""
    with django_db_blocker.unblock():
        Counter.objects.all().delete()
        InvalidationRecord.objects.all().delete()
        yield
        Counter.objects.all().delete()
        InvalidationRecord.objects.all().delete()


@pytest.fixture
def wire(cache_server: ValkeyServer, settings: Settings) -> Iterator[Proxy]:
    """The cache server is reached through it."""
    with proxied_cache(cache_server, settings, rest=0.2) as proxy:
        yield proxy


@pytest.fixture
def hasty_audit(monkeypatch: pytest.MonkeyPatch) -> None:
    """The audit compares a different value again without a pause."""
    monkeypatch.setattr(consistency_audit, "GRACE", 0.001)


@pytest.fixture
def cached(source: None, wire: Proxy) -> CachedCounter:
    """A counter in the database, and its cache entry."""
    return CachedCounter()


@pytest.fixture
def own_entries():
    """Forgets the cached functions and entries that the test declares."""
    before = set(definitions)
    yield
    for name in definitions.keys() - before:
        del definitions[name]


@pytest.fixture
def counter(source, cache_server, own_entries, monkeypatch):
    """A cached function of the counter "a", whose tokens outlast any stall of the machine."""
    for name in "decorator.WAIT", "decorator.DEFAULT_LEASE", "storing.COMMIT_WITHIN":
        monkeypatch.setattr(f"locks.cache.{name}", 500)
    counter = CounterFunction()
    counter.put()
    return counter


@pytest.fixture
def other_database(counter):
    connections.settings["other"] = dict(connection.settings_dict)
    yield "other"
    connections["other"].close()
    del connections["other"], connections.settings["other"]
