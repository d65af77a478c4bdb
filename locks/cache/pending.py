"""The keys that open transactions have invalidated, on any database.

Such a transaction reads these values from their source. An ``on_commit()`` callback deletes them
after the commit of Sekali's database, and this module does so after every other ending.
"""

from collections import Counter
from collections.abc import Collection
from functools import partial
from typing import Any
from weakref import WeakSet

from django.db import connections

from locks import transaction_end
from locks.cache.definition import EntryDefinition
from locks.cache.server import CacheServer
from locks.database import database_alias
from sekali.reporting import GuardedLogger

log = GuardedLogger(__name__)


class Pending:
    """The invalidations of one transaction, and the callback for that transaction's end."""

    def __init__(self, db: Any) -> None:
        self._db = db
        #: The keys to delete however the transaction ends.
        self.at_end: set[str] = set()
        #: For each key, the number of its invalidations that no rollback has undone.
        self._at_commit: Counter[str] = Counter()
        _in_process.add(self)

    def add(self, keys: Collection[str]) -> None:
        self.at_end.update(keys)
        self._at_commit.update(keys)
        transaction_end.on_end(
            self._db, lambda _: self._at_commit.subtract(keys), with_savepoint=True
        )

    def __contains__(self, key: object) -> bool:
        return key in self.at_end

    def __call__(self, has_committed: bool) -> None:
        _in_process.discard(self)
        committed = {key for key, count in self._at_commit.items() if count and has_committed}
        has_callbacks = self._db.alias == database_alias()
        if keys := self.at_end - committed if has_callbacks else self.at_end:
            drop_unrecorded(keys)


#: Usually empty, which spares a hit the slow search through the thread's connections.
_in_process: WeakSet[Pending] = WeakSet()


def of_open_transactions() -> dict[str, Pending]:
    """Return a :class:`Pending` for each open transaction of this thread, by database."""
    return {
        db.alias: transaction_end.first_at_end(db, partial(Pending, db))
        for db in connections.all(initialized_only=True)
        if transaction_end.is_ahead(db)
    }


def of_this_thread() -> list[Pending]:
    """Return those of :func:`of_open_transactions` that exist already."""
    if not _in_process:
        return []
    used = connections.all(initialized_only=True)
    return [each for db in used if (each := transaction_end.first_at_end(db))]


def drop_unrecorded(keys: Collection[str]) -> bool:
    """Delete keys, or else return False, since an error would hide the reason for a rollback."""
    try:
        CacheServer().delete(list(keys))
    except EntryDefinition.never_hides:
        raise
    except Exception as error:  # noqa: BLE001
        log.warning("invalidation_failed", extra={"keys": len(keys), "reason": str(error)})
        return False
    return True
