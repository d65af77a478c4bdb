"""Cached functions for tests, each with a name of its own."""

import itertools

from locks.cache import cached, waiting
from tests.lab.waiting import PATIENCE, wait_until
from tests.locks.cache.cached_counter import CachedCounter, in_thread

_numbers = itertools.count()


def declare(function, **options):
    return cached(**{"ttl": 900, "name": f"function-{next(_numbers)}", **options})(function)


class CounterFunction(CachedCounter):
    """Counters whose ``get`` is a cached function."""

    def __init__(self, **options):
        super().__init__()
        self.get = declare(lambda name="a": self._load([name])[0], **options)


def elsewhere(function):
    """Return the function's result from another thread and connection."""
    return in_thread(function).result(PATIENCE)


def waiting_readers(read, count):
    """Start readers, and return their futures once all of them wait for another's load."""
    readers = [in_thread(read) for _ in range(count)]
    wait_until(lambda: len(waiting._waiting) == count)
    return readers


def events(caplog, name):
    return [record for record in caplog.records if record.msg == name]
