"""Keeps what a handler logs, for the operation's page. It is stored after the attempt has ended."""

import logging
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from django.db import Error

from operations.database import execute
from operations.observability import logs
from operations.observability.redaction import redact
from operations.observability.stored_text import TEXT_LIMIT
from operations.observability.visible_text import visible
from operations.states.claimed_row import ClaimedRow
from sekali.conf import conf

log = logs.get_logger(__name__)

#: Characters that are kept of the beginning of a log, and as many of its end.
HALF = 16_000
#: Characters that are kept of one record.
LONGEST_RECORD = 8_000
#: The timeline already shows what these report. Celery's tracer would add a task's result.
_OWN_LOGGERS = ("operations.", "locks.", "sekali.", "celery.app.trace.")

#: A log is not worth waiting for the disk.
_STORE = """
INSERT INTO operations_attemptlog (operation_id, attempt, started_at, text)
SELECT %(id)s, %(attempt)s, %(started_at)s, %(text)s
FROM set_config('synchronous_commit', 'off', true)
"""

_current: ContextVar["StoredLog | None"] = ContextVar("sekali_stored_log", default=None)


class StoredLog:
    """The first and the last records of one attempt."""

    def __init__(self) -> None:
        self._first: list[str] = []
        self._last: deque[str] = deque()
        self._first_size = self._last_size = self._left_out = 0

    @contextmanager
    def collecting(self) -> Iterator[None]:
        token = _current.set(self)
        try:
            yield
        finally:
            _current.reset(token)

    def add(self, line: str) -> None:
        if not self._last and self._first_size + len(line) <= HALF:
            self._first.append(line)
            self._first_size += len(line)
            return
        self._last.append(line)
        self._last_size += len(line)
        while self._last_size > HALF:
            self._last_size -= len(self._last.popleft())
            self._left_out += 1

    def store(self, row: ClaimedRow) -> None:
        """Never fails the attempt."""
        if not self._first:
            return
        gap = [f"[{self._left_out:,} records are left out]\n"] if self._left_out else []
        parameters = {
            "id": row.id,
            "attempt": row.attempts,
            "started_at": row.started_at,
            "text": "".join([*self._first, *gap, *self._last]),
        }
        try:
            execute(_STORE, parameters, prepared=True)
        except Error as error:
            log.warning("log_not_stored", extra={"reason": str(error)})


class _Collector(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        stored = _current.get()
        if stored is None or f"{record.name}.".startswith(_OWN_LOGGERS):
            return
        try:
            text = logs.plain_text(record)
        except Exception:  # noqa: BLE001  (the project's own handlers report a wrong format)
            text = redact(str(record.msg), TEXT_LIMIT)
        clock = time.strftime("%H:%M:%S", time.gmtime(record.created))
        line = f"{clock}.{int(record.msecs):03d} {record.levelname} {record.name}: {text}"
        # Indented, so that no text can pass for another record.
        line = visible(line[: LONGEST_RECORD + 1]).replace("\n", "\n    ")
        stored.add(line[:LONGEST_RECORD] + ("…\n" if len(line) > LONGEST_RECORD else "\n"))


#: There is only one, because a logger ignores a handler that it already has.
_collector = _Collector()


def listen() -> None:
    """Receive each record that the project's logging lets through. Only workers call this."""
    if not conf.SEKALI_STORE_LOGS:
        return
    root = logging.getLogger()
    for logger in (root, *root.manager.loggerDict.values()):
        if isinstance(logger, logging.Logger) and (logger is root or not logger.propagate):
            logger.addHandler(_collector)
