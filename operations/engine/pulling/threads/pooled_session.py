"""The database access of an attempt on a thread."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import psycopg
from django.db import connections

from locks.transactions import close_at_once
from operations.engine.attempts import soft_time_limit
from operations.engine.attempts.session import Session
from operations.engine.pulling.threads.borrower import Borrower
from operations.engine.pulling.threads.connection_pool import Use
from operations.store.database import deadline


class PooledSession(Session):
    """The :class:`Session` of an attempt whose thread borrows its connections from a pool."""

    db: Borrower

    def __init__(self) -> None:
        super().__init__()
        self._cut_off: Callable[[], BaseException] | None = None

    @property
    def is_cut_off(self) -> bool:
        return self._cut_off is not None

    def handling(self) -> AbstractContextManager[None]:
        return self.db.handling(self.check_state)

    def check_state(self) -> None:
        if self._cut_off is not None:
            raise self._cut_off()
        super().check_state()

    def clean_up(self) -> None:
        """Return the borrowed connection, and close the connections to other databases.

        Otherwise each thread would keep its own connection to those open.
        """
        self.db.give_back()
        for db in connections.all(initialized_only=True):
            db.queries_log.clear()
            if db is not self.db and db.connection is not None:
                close_at_once(db)

    def execute(self, sql: str, parameters: Any = None) -> psycopg.Cursor[Any]:
        if self.db.connection is not None:
            return super().execute(sql, parameters)
        # Borrow directly from the pool. Django's connection object belongs to one thread, and an
        # ``async`` handler calls this from another.
        with soft_time_limit.postponed(), self.db.wrap_database_errors, deadline.unless_busy():
            checkout = self.db.lender.lend(Use.OWN)
            try:
                return psycopg.ClientCursor(checkout.raw).execute(sql, parameters)
            finally:
                self.db.lender.take_back(checkout)

    def cut_off(self, refusal: Callable[[], BaseException]) -> None:
        """Break the attempt's database connection, which rolls back its open transaction.

        This is called on a thread other than the attempt's own.

        :param refusal: returns the exception that the handler's further queries raise
        """
        self._cut_off = refusal
        if (checkout := self.db.checkout) is not None:
            self.db.lender.write_off(checkout)
