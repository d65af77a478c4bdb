"""Limits for the number of loads from the source that run at the same time.

While the cache is down, or after it lost its data, every reader needs the database. So each
process has a few slots for loads (``settings.CACHE_LOADS``).

A reader that has waited too long for the load of another reader loads the value itself. Such
loads also need one of the slots that all processes share (``settings.CACHE_LOADS_TOGETHER``).
The cache server counts these, so while it is down only the limit of each process remains.
"""

import os
import random
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress

from locks.cache.errors import CacheUnavailable, Overloaded
from locks.cache.server import CacheServer
from sekali.conf import conf


class _ProcessSlots:
    """The slots of this process. A thread that has one needs no second for a nested load."""

    def __init__(self) -> None:
        self._reset()
        # Threads that had a slot in the parent do not exist in the child.
        os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        self._changed = threading.Condition()
        self._taken = 0
        self._thread = threading.local()

    @contextmanager
    def extra(self) -> Iterator[None]:
        had_slot, self._thread.has_slot = self.has_own, True
        try:
            yield
        finally:
            self._thread.has_slot = had_slot

    @contextmanager
    def one(self) -> Iterator[None]:
        if self.has_own:
            yield
            return
        with self._changed:
            if not self._changed.wait_for(self._is_free, timeout=_max_wait()):
                raise Overloaded("All slots for loads in this process are taken.")
            self._taken += 1
        try:
            with self.extra():
                yield
        finally:
            with self._changed:
                self._taken -= 1
                self._changed.notify()

    @property
    def has_own(self) -> bool:
        """Whether this thread has a slot."""
        return getattr(self._thread, "has_slot", False)

    def _is_free(self) -> bool:
        return self._taken < conf.CACHE_LOADS


_process_slots = _ProcessSlots()


def is_loading() -> bool:
    """Whether this thread is inside a load."""
    return _process_slots.has_own


def process_slot() -> AbstractContextManager[None]:
    """Wait for a slot of this process and hold it.

    :raises Overloaded: none became free within ``settings.CACHE_LOAD_WAIT`` seconds
    """
    return _process_slots.one()


def extra_slot() -> AbstractContextManager[None]:
    """Count as inside a load, without waiting for a slot and without taking one from others."""
    return _process_slots.extra()


@contextmanager
def shared_slot(server: CacheServer, lease: float) -> Iterator[None]:
    """Wait for a slot of all processes, and for one of this process, and hold both.

    :param lease: seconds after which the shared slot is free again in any case
    :raises Overloaded: none became free within ``settings.CACHE_LOAD_WAIT`` seconds
    """
    name = secrets.token_hex(8)
    slots = conf.CACHE_LOADS_TOGETHER
    try:
        taken = _wait_for(lambda: server.take_load_slot(name, lease, slots))
    except CacheUnavailable:
        with _process_slots.one():
            yield
        return
    if not taken:
        raise Overloaded("All slots for loads that the processes share are taken.")
    try:
        with _process_slots.one():
            yield
    finally:
        with suppress(CacheUnavailable):  # the slot then ends with its lease
            server.free_load_slot(name)


def _wait_for(condition: Callable[[], bool]) -> bool:
    deadline = time.monotonic() + _max_wait()
    pause = 0.005
    while not condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(pause * random.uniform(0.5, 1))  # noqa: S311
        pause = min(0.05, pause * 1.5)
    return True


def _max_wait() -> float:
    return conf.CACHE_LOAD_WAIT
