"""The threads that run ``asyncio.to_thread()`` and DNS lookups for the coroutines of attempts."""

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from django.db import connections

#: The most threads in one pool.
THREADS = 64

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

    def __init__(self, tenants: Tenants) -> None:
        super().__init__(THREADS, "event-loop-helper")
        self._tenants = tenants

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

        return super().submit(call)
