"""Keeps a forked process from using its parent's database connections.

A fork, such as a child of ``multiprocessing``, shares the sockets of its parent's connections. If
both used one, each would read responses that are meant for the other, or wait for ever.
"""

import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, OperationalError, connections

from locks.transactions import close_as_lost, commit_hooks
from operations.database import deadline
from operations.database.dedicated import new_connection

#: What was open at the fork: the session, the pool, and the transaction's list of hooks.
_inherited: list[Any] = []


def avoiding_inherited() -> AbstractContextManager[None]:
    """Return a context whose default connection is not shared with the parent process."""
    is_shared = _inherited and is_inherited(connections[DEFAULT_DB_ALIAS])
    return separate_connection() if is_shared else nullcontext()


def avoiding_full_pool(seconds: float) -> AbstractContextManager[None]:
    """Like :func:`avoiding_inherited`, and wait no longer for a connection of Django's pool."""
    db = connections[DEFAULT_DB_ALIAS]
    if is_inherited(db):
        return separate_connection()
    if db.connection is None and db.settings_dict["OPTIONS"].get("pool"):
        try:
            with deadline.within(seconds):
                db.ensure_connection()
        except OperationalError:
            close_as_lost(db)
            return separate_connection()
    return nullcontext()


@contextmanager
def separate_connection() -> Iterator[None]:
    """Use a new connection as the default one inside the block."""
    projects, own = connections[DEFAULT_DB_ALIAS], new_connection()
    connections[DEFAULT_DB_ALIAS] = own
    try:
        yield
    finally:
        connections[DEFAULT_DB_ALIAS] = projects
        own.close()


def is_inherited(db: Any) -> bool:
    """Whether the connection or its pool still belongs to the parent of this process.

    A fork that begins a transaction of its own has taken the connection over.
    """
    if not _inherited or not (_was_open(db.connection) or _was_open(_pool_of(db))):
        return False
    return not db.in_atomic_block or _was_open(commit_hooks(db))


def _was_open(thing: object) -> bool:
    return any(thing is each for each in _inherited)


def _pool_of(db: Any) -> Any:
    """Return the connection's open pool, or None. Reading ``db.pool`` would create one."""
    if not db.settings_dict["OPTIONS"].get("pool"):
        return None
    pool = getattr(db, "_connection_pools", {}).get(db.alias)
    return None if pool is None or pool.closed else pool


def _note_inherited() -> None:
    for db in connections.all(initialized_only=True) if settings.configured else ():
        if db.alias == DEFAULT_DB_ALIAS and db.vendor == "postgresql":
            found = db.connection, _pool_of(db), commit_hooks(db) if db.in_atomic_block else None
            _inherited.extend(each for each in found if each is not None)


os.register_at_fork(after_in_child=_note_inherited)
