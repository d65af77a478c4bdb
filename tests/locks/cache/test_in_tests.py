"""The cache that ``memory://`` gives each of a project's tests."""

import time
from types import SimpleNamespace

import pytest
from django.db import connection, transaction

from locks.cache import in_tests
from operations import operation
from operations.testing import drain
from tests.locks.cache.cached_counter import CachedCounter
from tests.locks.cache.cached_function import CounterFunction, declare


@pytest.fixture(autouse=True)
def _in_memory(settings, own_entries):
    settings.SEKALI_CACHE_URL = "memory://"


@pytest.mark.parametrize("number", [1, 2])
def test_each_test_has_its_own_cache_even_without_a_database(number):
    values = iter([number, 8, 9])
    read = declare(lambda: next(values), name="same")
    assert (read(), read()) == (number, number)
    read.invalidate_all()
    assert read() == 8


def test_a_test_sees_a_forgotten_invalidation(db, django_assert_num_queries):
    counter = CounterFunction()
    with django_assert_num_queries(1):
        assert (counter.get(), counter.get()) == (None, None)
    counter.put()
    assert counter.get() is None
    with transaction.atomic(), django_assert_num_queries(0):
        counter.get.invalidate()
    with transaction.atomic(), django_assert_num_queries(1):
        assert (counter.get(), counter.get()) == (1, 1)
    assert connection.run_on_commit == []


def test_an_entry_is_cached(db):
    counter = CachedCounter()
    counter.put()
    counter.get()
    counter.put(value=2)
    assert counter.get() == 1
    with transaction.atomic():
        assert counter.get() == 2
    counter.count_up()
    assert counter.get() == 3


def test_a_value_expires_and_nothing_is_cached_outside_of_tests(monkeypatch):
    values = iter(range(3))
    read = declare(lambda: next(values))
    read()
    monkeypatch.setattr(in_tests, "time", SimpleNamespace(time=lambda: time.time() + 901))
    assert (read(), read()) == (1, 1)
    monkeypatch.setattr(in_tests, "current_test", lambda: None)
    assert read() == 2


@pytest.mark.slow
@pytest.mark.parametrize("atomic", [True, False])
def test_drain_applies_invalidates(db, own_kinds, atomic):
    counter = CounterFunction()

    @operation("write", atomic=atomic, invalidates=[counter.get.on()])
    def write() -> None:
        counter.put()

    write.enqueue()
    assert counter.get() is None
    drain()
    assert counter.get() == 1
