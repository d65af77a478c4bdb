"""Finds the places where ``drain(crash="writes")`` crashes a handler.

They are before a transaction's first write, and before and after its commit. A write outside
``atomic()`` is a transaction of its own. Crashing only before writes would pass a handler that sets
a flag and then sends an email, although a kill in between loses the email.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest import mock

from django.db import connections, transaction

from locks.transactions import open_blocks
from operations.attempts.claim import Claim
from operations.attempts.session import wrapping_queries

#: Matches a write, after any comments, to a table that is not Sekali's.
_WRITE = re.compile(
    r"(?is)(?>\s|/\*.*?\*/|--[^\n]*)*(UPDATE|(INSERT|DELETE|MERGE)\s+\w+)\s++"
    r'(?!"?(operations|locks)_)'
)


@contextmanager
def crashing(claim: Claim, crash: Callable[[], None]) -> Iterator[None]:
    """Call ``crash``, which may raise, around each of the block's own transactions."""
    places = _Places(claim, crash)

    def exit_block(block: Any, *error: Any) -> None:
        places.exit(block, *error)

    # Django has no hook before a commit, and in a ``TestCase`` it never commits at all.
    with mock.patch.object(transaction.Atomic, "__exit__", exit_block), ExitStack() as stack:
        for db in connections.all():
            stack.enter_context(wrapping_queries(db, places.execute))
        yield


class _Places:
    def __init__(self, claim: Claim, crash: Callable[[], None]) -> None:
        self._claim, self._crash = claim, crash
        #: How many ``atomic()`` blocks the test itself has open on each connection.
        self._depths = {db: len(open_blocks(db)) for db in connections.all()}
        #: The connections whose open transaction has reached its first write.
        self._writing: set[Any] = set()
        self._djangos_exit = transaction.Atomic.__exit__

    def execute(self, run: Any, sql: Any, params: Any, many: bool, context: Any) -> Any:
        db = context["connection"]
        # An atomic call or a step already crashes before its commit.
        is_fenced = db is self._claim.session.db and self._claim.is_fenced
        if db in self._writing or is_fenced or not _WRITE.match(str(sql)):
            return run(sql, params, many, context)
        if len(open_blocks(db)) > self._depths[db]:
            self._writing.add(db)
        self._crash()
        result = run(sql, params, many, context)
        if db not in self._writing:
            self._crash()
        return result

    def exit(self, block: Any, *error: Any) -> None:
        db = transaction.get_connection(block.using)
        if db not in self._writing or len(open_blocks(db)) > self._depths[db] + 1:
            self._djangos_exit(block, *error)
            return
        self._writing.remove(db)
        # In a ``TestCase``, a block without a savepoint, such as that of ``delete()``, can't roll
        # back. Django would mark the test's transaction as broken instead.
        can_roll_back = block.savepoint or not self._depths[db]
        try:
            if can_roll_back:
                self._crash()
        except BaseException as death:
            error = type(death), death, death.__traceback__
            raise
        finally:
            self._djangos_exit(block, *error)
        if not can_roll_back:
            transaction.set_rollback(False, block.using)
        self._crash()
