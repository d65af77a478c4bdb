"""The threads that run ``asyncio.to_thread()`` and DNS lookups for the coroutines of attempts."""

import os
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from django.db import connections

#: The most threads in one pool.
THREADS = 64
#: A pool with at most this many threads is kept for a later run, since starting a thread is slow.
_KEPT_THREADS = 4

#: The arguments of django-tenants' ``set_tenant()``, for each database.
type Tenants = Mapping[str, tuple[Any, bool]]


def tenants_of_this_thread() -> Tenants:
    own: Sequence[Any] = connections.all(initialized_only=True)
    return {
        db.alias: (db.tenant, db.include_public_schema) for db in own if hasattr(db, "set_tenant")
    }


class Helpers(ThreadPoolExecutor):
    """A thread pool that runs each function on new database connections, in the given schemas.

    No connection may pass from one function to the next, or outlast its thread.
    """

    def __init__(self) -> None:
        self._started: list[None] = []  # an item for each thread
        super().__init__(THREADS, "event-loop-helper", self._started.append, (None,))
        self._tenants: Tenants = {}
        self._unfinished: set[Future[Any]] = set()

    @staticmethod
    def take(tenants: Tenants) -> Helpers:
        """Return a pool that serves only the caller, until :meth:`give_back`."""
        pool = _idle.pop() if _idle else Helpers()
        pool._tenants = tenants
        return pool

    def give_back(self) -> None:
        if self._unfinished or len(self._started) > _KEPT_THREADS:
            self.shutdown(wait=False)
        else:
            _idle.append(self)

    def submit[**P, T](
        self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> Future[T]:
        def call() -> T:
            try:
                for alias, tenant in self._tenants.items():
                    connections[alias].set_tenant(*tenant)  # type: ignore[attr-defined]
                return function(*args, **kwargs)
            finally:
                for db in connections.all(initialized_only=True):
                    del connections[db.alias]
                    db.close()

        self._unfinished.add(future := super().submit(call))
        future.add_done_callback(self._unfinished.discard)
        return future


#: Only the thread of the shared loop uses this list.
_idle: list[Helpers] = []
os.register_at_fork(after_in_child=_idle.clear)
