"""The transaction of a request with a key.

It begins at the handler, and ends when the response is rendered. So what authentication and
throttles have written is committed as it is without a key, and holds no lock against a repeat.
Under ``ATOMIC_REQUESTS`` it is a savepoint.

A view's own ``dispatch()`` or ``initial()`` may open a transaction that ends before the response
is rendered. Such a view gets an outer transaction first, which is kept only if that has happened.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from django.db import DEFAULT_DB_ALIAS, connections, transaction
from psycopg.pq import TransactionStatus

from locks.leases.errors import LeaseLost
from locks.transactions import (
    commit_hooks,
    is_in_own_block,
    open_blocks,
    own_blocks,
    rollback_requests,
    run_last_hook_first,
)
from sekali.database import refuses_commit


class ViewTransaction:
    """Its blocks begin and end in different methods of the view, so ``with`` cannot hold them."""

    def __init__(self) -> None:
        self.db = connections[DEFAULT_DB_ALIAS]
        self._depth = len(open_blocks(self.db))
        self._outer: ExitStack | None = None
        self._handlers: ExitStack | None = None
        self._rollback_requests: list[bool] = []
        self._is_nested = False
        self._has_committed = False
        #: The key and the handler's writes wait for :meth:`commit` or :meth:`roll_back`.
        self.is_pending = False

    def open_outer(self) -> None:
        if not is_in_own_block(self.db):
            self._outer = ExitStack()
            self._outer.enter_context(transaction.atomic())

    def reach_handler(self) -> None:
        """Commit the outer transaction, unless the view has opened its own inside it."""
        self._is_nested = len(open_blocks(self.db)) > self._depth + bool(self._outer)
        if not self._is_nested:
            self._close_outer()

    def begin(self) -> None:
        block = ExitStack()
        block.enter_context(transaction.atomic())
        self._rollback_requests = block.enter_context(rollback_requests(self.db))
        self._handlers, self.is_pending = block, True

    def leave_handler(self) -> None:
        """Release the savepoint if the view's own transaction, which surrounds it, ends next."""
        if self._is_nested:
            self._close_handlers()

    def begin_after_skipped_handler(self) -> None:
        """Under ``ATOMIC_REQUESTS``, run the rest of a duplicate's ``dispatch()`` in a savepoint.

        The request can then still get the stored response after a database error in that code.
        """
        if self.db.in_atomic_block and not self._is_nested:
            self._handlers = ExitStack()
            self._handlers.enter_context(transaction.atomic())

    def roll_back_after_skipped_handler(self) -> None:
        if self._handlers:
            self.db.set_rollback(True)
            self._close_handlers()

    @property
    def is_doomed(self) -> bool:
        """Whether the pending writes cannot commit, after an error or ``set_rollback(True)``."""
        return self.is_pending and (self.db.needs_rollback or self._has_failed())

    @property
    def is_broken(self) -> bool:
        """Whether it is doomed although the view has not asked for that."""
        return self.is_doomed and self._rollback_requests[-1:] != [True]

    def _has_failed(self) -> bool:
        session = self.db.connection
        return (
            session is not None and session.pgconn.transaction_status == TransactionStatus.INERROR
        )

    @contextmanager
    def handling_exception(self) -> Iterator[None]:
        """Surround DRF's exception handler, which asks for the rollback of ``ATOMIC_REQUESTS``.

        If only our transaction is open, the view's writes would have stayed without a key.
        """
        was_marked = self.db.needs_rollback
        yield
        if self.db.needs_rollback and not was_marked:
            if self._is_in_projects_block():
                self._rollback_requests.append(True)
            else:
                self.db.set_rollback(False)

    def _is_in_projects_block(self) -> bool:
        return len(own_blocks(self.db)) > bool(self._outer) + bool(self._handlers)

    def roll_back_handler(self) -> None:
        """Undo the key and the handler's writes, if their own block is still open."""
        if self._handlers:
            was_marked, self.is_pending = self.db.needs_rollback, False
            self.db.set_rollback(True)
            self._close_handlers()
            if was_marked and self._is_in_projects_block():  # the mark was meant for that block
                self.db.set_rollback(True)

    def roll_back(self) -> None:
        """After ``dispatch()``, undo them in any case."""
        self.roll_back_handler()
        if self.is_pending and self.db.in_atomic_block:
            self.db.set_rollback(True)
        self.is_pending = False

    def commit(self) -> None:
        """Commit whatever has not been rolled back, and run the ``on_commit`` hooks."""
        self.is_pending = False
        if self._depth == 0 and self.db.in_atomic_block and commit_hooks(self.db):
            # An error of a hook leaves the block in the same way as an error of the commit.
            self.db.on_commit(self._note_commit)
            run_last_hook_first(self.db)
        try:
            self._close_handlers()
        finally:
            self._close_outer()

    def _note_commit(self) -> None:
        self._has_committed = True

    def was_refused(self, error: Exception) -> bool:
        """Whether it is certain that this error, at the transaction's end, has rolled it back.

        After a lost connection nobody knows, and after an error of a hook it has committed.
        """
        if self._has_committed:
            return False
        return refuses_commit(error) or isinstance(error, LeaseLost)

    def _close_handlers(self) -> None:
        block, self._handlers = self._handlers, None
        if block:
            block.close()

    def _close_outer(self) -> None:
        block, self._outer = self._outer, None
        if block:
            block.close()
