"""Holds back the calls of many ``delay_on_commit()``, so that one statement stores them all.

The calls are made one after the other just before the commit, and the project's routers and signal
receivers run in between. Such code finds the earlier calls' rows as usual, because any statement on
the connection first stores the held calls. The same rule keeps the order with calls that cannot be
held.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

from celery.exceptions import SoftTimeLimitExceeded
from django.db import transaction

from operations.celery.caller import database, groups, many_calls
from operations.celery.caller.call import OutgoingCall
from operations.errors import NotAccepting, QuotaUsedUp

Store = Callable[[Sequence[OutgoingCall]], None]


class HeldCalls:
    """The calls that are made, and have no row yet.

    :param store: inserts calls in the transaction of ``db``
    """

    def __init__(self, db: Any, store: Store) -> None:
        self._db, self._store = db, store
        self._calls: list[OutgoingCall] = []
        self._bytes = 0
        #: The error that kept held calls from being stored. :meth:`stored_at_end` raises it again,
        #: because Celery swallows an error that occurs inside a signal receiver.
        self._error: BaseException | None = None

    def count(self) -> int:
        return len(self._calls)

    @contextmanager
    def stored_at_end(self) -> Iterator[None]:
        """Store the held calls at the end of the block, even if the block's last call is rejected.

        After any other error the held calls are dropped, so the transaction must not commit.
        """
        try:
            yield
        except NotAccepting, QuotaUsedUp:
            self._release()
            raise
        else:
            self._release()
        finally:
            self._take()
            if self._error:
                raise self._error

    def hold(self, call: OutgoingCall) -> bool:
        """Keep the call to be inserted later together with others, and return True.

        Return False if the call must be stored now, because it may be rejected or merged.
        """
        if call.submission.can_be_refused or not call.submission.is_plain:
            return False
        if not self._calls:
            self._db.execute_wrappers.insert(0, self._release_first)
        self._calls.append(call)
        self._bytes += len(call.message.body)
        if len(self._calls) >= groups.MOST_CALLS or self._bytes >= groups.MOST_BYTES:
            self._release()
        return True

    def _release_first(self, execute: Callable[..., Any], *statement: Any) -> Any:
        self._release()
        return execute(*statement)

    def _take(self) -> list[OutgoingCall]:
        calls, self._calls, self._bytes = self._calls, [], 0
        if calls:
            self._db.execute_wrappers.remove(self._release_first)
        return calls

    def _release(self) -> None:
        calls = self._take()
        try:
            if len(calls) <= many_calls.FEW or not self._store_together(calls):
                for call in calls:
                    self._store_alone(call)
        except BaseException as error:
            self._error = error
            raise

    def _store_together(self, calls: list[OutgoingCall]) -> bool:
        """Store the calls in one savepoint. Return False if that has failed, and none is stored.

        The caller then stores them one by one, which shows which call has caused the error.
        """
        try:
            with transaction.atomic():
                self._store(calls)
        except Exception as error:
            if _prevents_commit(error):
                raise
            return False
        return True

    def _store_alone(self, call: OutgoingCall) -> None:
        """Store one call.

        If that fails, the call's ``on_commit`` callback raises the error later.
        """
        on_commit = call.kept.on_commit
        assert on_commit is not None
        try:
            self._store([call])
        except Exception as error:
            if _prevents_commit(error):
                raise
            on_commit(partial(_raise, error))


def _prevents_commit(error: Exception) -> bool:
    return isinstance(error, SoftTimeLimitExceeded) or database.is_doomed()


def _raise(error: Exception) -> None:
    raise error
