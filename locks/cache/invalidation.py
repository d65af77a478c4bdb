"""Deleting cached values after their source has changed."""

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from django.db import DEFAULT_DB_ALIAS, connections, transaction

from locks.cache import counters, in_tests, invalidation_records
from locks.cache.definition import definitions
from locks.cache.errors import CacheUnavailable
from locks.cache.invalidation_target import Target
from locks.cache.keys import name_of
from locks.cache.server import CacheServer
from locks.database import database_alias
from locks.transactions import InvalidationHook, commit_hooks, run_last_hook_first
from sekali.reporting import GuardedLogger

log = GuardedLogger(__name__)


def invalidate(*keys: str) -> None:
    """Delete these keys from the cache when the current transaction commits.

    Nothing happens if the transaction, or the savepoint around this call, is rolled back. The
    keys are deleted before any ``on_commit`` callback runs, even one registered earlier.

    Recording the keys takes one statement, or no extra statement in an operation's fenced
    transaction.

    Outside a transaction the keys are deleted at once. But if the process dies between the
    write and this call, the old values stay in the cache. So a write and its invalidation
    belong in one transaction.
    """
    if not keys:
        return
    if any(isinstance(key, Target) for key in keys):
        raise TypeError(
            "on() is only for the option invalidates. Call invalidate() of the cached function "
            "or the entry instead."
        )
    applied = in_tests.invalidate(keys)
    collected = getattr(_current, "collected", None)
    if collected is not None and database_alias() == DEFAULT_DB_ALIAS:
        collected.add(keys)
        return
    if not (keys := tuple(key for key in keys if key not in applied)):
        return
    invalidation_records.record(keys)
    # All hooks of a transaction share this set.
    of_functions: set[str] = next((hook.args[1] for hook in _hooks()), set())
    of_functions.update(filter(_is_of_function, keys))
    hook = InvalidationHook(_drop_at_commit, keys, of_functions)
    transaction.on_commit(hook, using=database_alias(), robust=True)
    run_last_hook_first(connections[database_alias()])


def _drop_at_commit(keys: Sequence[str], of_functions: set[str]) -> None:
    # Delete the values of all cached functions first, in one step. Between two deletions, a reader
    # could otherwise compute a new value from the old value of a function that the loader calls.
    if of_functions.difference(keys):
        drop_early(list(of_functions))
    of_functions.clear()
    drop(keys)


def _is_of_function(key: str) -> bool:
    entry = definitions.get(name_of(key))
    return entry is not None and entry.is_function


def _hooks() -> Iterator[InvalidationHook]:
    hooks = (hook[1] for hook in commit_hooks(connections[database_alias()]))
    return (
        hook
        for hook in hooks
        if isinstance(hook, InvalidationHook) and hook.func is _drop_at_commit
    )


def pending_keys() -> set[str]:
    """Return the keys that will be deleted when the open transaction commits."""
    keys = {key for hook in _hooks() for key in hook.args[0]}
    return keys.union(_current.collected.keys()) if is_collecting() else keys


class Collected:
    """Collects the cache keys that a transaction invalidates, to record them all at its end."""

    def __init__(self) -> None:
        self._calls: list[tuple[tuple[str, ...], Callable[[], None]]] = []

    def add(self, keys: tuple[str, ...]) -> None:
        def marker() -> None:
            """Do nothing. Django drops this callback with its savepoint, revealing a rollback."""

        transaction.on_commit(marker, using=database_alias())
        self._calls.append((keys, marker))

    def keys(self) -> list[str]:
        """Return each collected key once, except those whose savepoint was rolled back."""
        if not self._calls:
            return []
        markers = {hook[1] for hook in commit_hooks(connections[database_alias()])}
        return list(
            dict.fromkeys(key for keys, marker in self._calls if marker in markers for key in keys)
        )


_current = threading.local()


@contextmanager
def collecting() -> Iterator[Collected]:
    """Inside this block, :func:`invalidate` only collects keys in this thread.

    The caller must record them in the current transaction, and :func:`drop` them after it.
    """
    _current.collected = Collected()
    try:
        yield _current.collected
    finally:
        _current.collected = None


def is_collecting() -> bool:
    """Return whether this thread is in :func:`collecting`, as in an operation's transaction."""
    return getattr(_current, "collected", None) is not None


def drop_early(keys: Sequence[str]) -> None:
    """Delete keys from the cache now, and ignore an outage of the cache server.

    Nothing is recorded or counted here. The caller must still invalidate the keys as usual.
    """
    with suppress(CacheUnavailable):
        CacheServer().delete(keys)


def drop(keys: Sequence[str]) -> None:
    """Delete keys from the cache, after the commit that recorded their invalidation.

    If the cache doesn't respond, only log a warning. The dispatcher will repeat the deletion from
    the records in the database.
    """
    try:
        CacheServer().delete(keys)
    except CacheUnavailable as error:
        log.warning("invalidation_postponed", extra={"keys": len(keys), "reason": str(error)})
        outcome: counters.Name = "invalidation_failed"
    else:
        outcome = "invalidated"
    for key in keys:
        counters.add(name_of(key), {outcome: 1})
