"""A cached counter: its rows in the database and its cache entry."""

import itertools
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from django.db import connection, transaction
from django.db.models import F

from locks.cache import CacheEntry
from tests.lab.scripted.models import Counter

_numbers = itertools.count()


class Failure(Exception):
    """Raised to roll a transaction back."""


class CachedCounter:
    """Counters in the database, cached by name under ``entry``.

    ``loads`` lists the loaded names in order. While ``gate`` is closed, a load stops after the
    statement that reads the database.
    """

    def __init__(self, **options: Any) -> None:
        self.loads: list[str] = []
        self.gate = threading.Event()
        self.gate.set()
        self.reached = threading.Event()
        self.error: Exception | None = None

        def load(name: str) -> int | None:
            return self._load([name])[0]

        def load_many(many: Sequence[Mapping[str, Any]]) -> list[int | None]:
            return self._load([dimensions["name"] for dimensions in many])

        self.entry: CacheEntry[int] = CacheEntry(
            f"cached-{next(_numbers)}",
            **{
                "key": "{name}",
                "load": load,
                "load_many": load_many,
                "ttl": 60,
                "tolerates": 600,
                "source": "scripted_counter",
                "invalidated_by": ["count_up"],
                **options,
            },
        )

    def _load(self, names: list[str]) -> list[int | None]:
        if self.error is not None:
            raise self.error
        values = dict(Counter.objects.filter(name__in=names).values_list("name", "value"))
        self.loads += names
        self.reached.set()
        assert self.gate.wait(120)
        return [values.get(name) for name in names]

    def put(self, name: str = "a", value: int = 1) -> None:
        """Change the counter without an invalidation."""
        Counter.objects.update_or_create(name=name, defaults={"value": value})

    def count_up(self, name: str = "a") -> None:
        """Change the counter, invalidate it and commit."""
        with transaction.atomic():
            Counter.objects.filter(name=name).update(value=F("value") + 1)
            self.entry.invalidate(name=name)

    def write_and_fail(self, name: str = "a", value: int = 2) -> None:
        """Change the counter, invalidate it and roll back. Raises :class:`Failure`."""
        with transaction.atomic():
            self.put(name, value)
            self.entry.invalidate(name=name)
            raise Failure

    def get(self, name: str = "a") -> int | None:
        return self.entry.get(name=name)

    def held_up(self, reader: Callable[[], Any] | None = None) -> Future[Any]:
        """Start a read in another thread. It has read the database and waits for the gate."""
        self.gate.clear()
        self.reached.clear()
        future = in_thread(reader or self.get)
        assert self.reached.wait(60)
        return future


def in_thread(function: Callable[[], Any]) -> Future[Any]:
    """Run a function in a thread, and close its database connection afterwards."""

    def run() -> Any:
        try:
            return function()
        finally:
            connection.close()

    executor = ThreadPoolExecutor(1)
    future = executor.submit(run)
    executor.shutdown(wait=False)
    return future


def make_due() -> None:
    """Make all records of invalidations due now."""
    with connection.cursor() as cursor:
        cursor.execute("UPDATE locks_invalidation SET due_at = now() - interval '1 second'")


def let_it_expire(client, key):
    """Move the end of a cached value's freshness into the past."""
    past = b"%d " % int((time.time() - 1) * 1000)
    client.set(key, past + client.get(key).partition(b" ")[2], keepttl=True)
