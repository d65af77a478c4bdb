"""Guards against handlers that close their database connection, as Celery tasks often do."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from django.db.transaction import TransactionManagementError


def sparing_transactions(db: Any) -> AbstractContextManager[None]:
    """Return a context in which ``close_old_connections()`` spares ``db`` inside ``atomic()``.

    Django would otherwise take the connection for a broken one, and close it.
    """
    close_if_old = db.close_if_unusable_or_obsolete

    def close_unless_in_use() -> None:
        if not db.in_atomic_block:
            close_if_old()

    return replaced(db, "close_if_unusable_or_obsolete", close_unless_in_use)


def refused(db: Any) -> AbstractContextManager[None]:
    """Return a context in which closing a live connection inside ``atomic()`` raises an error.

    Closing would roll back the handler's work, and look like an outage of the database.
    """

    def is_dead() -> bool:
        if db.in_atomic_block and db.connection is not None and not db.connection.closed:
            raise TransactionManagementError(
                "The handler closes its database connection inside its transaction. Remove the "
                "call, or make it outside steps in an operation with atomic=False."
            )
        return True

    return only_if(db, is_dead)


def only_if(db: Any, may_close: Callable[[], bool]) -> AbstractContextManager[None]:
    close = db.close
    return replaced(db, "close", lambda: close() if may_close() else None)


class replaced:  # noqa: N801
    """A context manager that replaces a method of ``db`` inside its block.

    This is a class because ``@contextmanager`` would cost each attempt much more.
    """

    def __init__(self, db: Any, name: str, method: Callable[[], None]) -> None:
        self._attributes, self._name, self._method = vars(db), name, method

    def __enter__(self) -> None:
        self._previous = self._attributes.get(self._name)
        self._attributes[self._name] = self._method

    def __exit__(self, *_: object) -> None:
        if self._previous is None:
            del self._attributes[self._name]
        else:
            self._attributes[self._name] = self._previous
