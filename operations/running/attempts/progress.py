"""Publishes a handler's progress without slowing the handler down."""

import threading
from contextlib import suppress

from django.db import InternalError

from operations.observability.stored_text import storable
from operations.running.attempts.session import PlainSession
from operations.store.claiming.claimed_row import ClaimedRow
from operations.store.running import steps

MAX_MESSAGE_LENGTH = 500

Report = tuple[float, float | None, str]
#: A handler's progress report, together with extra keys for the JSON object that stores it.
_Whole = tuple[Report, dict[str, str]]


class Reporter:
    """Keeps a handler's latest progress in memory, for the heartbeat thread to store.

    The heartbeat writes outside the handler's transaction, so others see the progress at once.
    """

    def __init__(self, row: ClaimedRow, session: PlainSession) -> None:
        self._row, self._session = row, session
        self._latest: _Whole | None = None
        self._stored: _Whole | None = None
        self._storing = threading.Lock()
        self._is_strict: bool | None = None
        #: True if the isolation level of the handler's transaction is unknown, because the
        #: connection was too busy for a query. The level may then be stricter than READ COMMITTED.
        self._is_in_doubt = False

    @property
    def has_reported(self) -> bool:
        return self._latest is not None

    def report(self, latest: Report, *, is_fenced: bool = True, **more: str) -> None:
        """Remember the latest progress, and find out the open transaction's isolation level.

        :param is_fenced: the open transaction may end with a write to the call's row
        """
        is_in_doubt = False
        if not self._session.in_transaction:
            self._is_strict = None
        elif self._is_strict is None and self._session.is_busy:
            is_in_doubt = is_fenced
        elif self._is_strict is None:
            # The query fails in an aborted transaction, whose error the handler may be reporting.
            with suppress(InternalError):
                level = self._session.execute("SHOW transaction_isolation").fetchone()
                self._is_strict = level != ("read committed",)
        self._is_in_doubt = is_in_doubt
        self._latest = latest, more

    def publish(self) -> None:
        """Store the report from the heartbeat's thread."""
        # Don't wait for the lock: ``flush()`` may hold it while waiting for a connection.
        if self._storing.acquire(blocking=False):
            try:
                latest = self._latest
                # Write nothing while the handler's transaction may be above READ COMMITTED. That
                # transaction could not store the outcome in a row that has changed since it began.
                if not (self._is_strict or self._is_in_doubt):
                    self._store(latest)
            finally:
                self._storing.release()

    def flush(self) -> None:
        """Store the report from the handler's thread, as a transaction begins or ends."""
        with self._storing:
            self._store(self._latest)
            self._is_strict = None

    def _store(self, latest: _Whole | None) -> None:
        if latest is not None and latest != self._stored:
            (done, total, message), more = latest
            message = storable(message[:MAX_MESSAGE_LENGTH])
            progress = {"done": done, "total": total, "message": message, **more}
            steps.store_progress(self._row, progress)
            self._stored = latest
