"""Sends a chord's body, or reports its failure. Each happens once, whoever asks for it."""

import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from kombu.exceptions import OperationalError

from operations.celery.calls import signatures
from operations.celery.canvas import tally
from operations.celery.tasks.places import Origin
from operations.database import DatabaseUnavailable
from operations.observability import logs

log = logs.get_logger(__name__)


class Body:
    """Celery's own counting gets its ``signature``, which leads back here.

    :param is_complete: all results are stored, so the dispatcher can send it if this process can't
    """

    def __init__(self, app: Any, marked: Any, *, is_complete: bool = False) -> None:
        mark = signatures.mark_of(marked)
        self._id, self._canvas = mark["id"], mark["canvas"]
        self._is_complete = is_complete
        self._has_turn = False
        self.signature = app.signature(signatures.unmarked(marked))
        self.signature.delay, self.signature.sekali_body = self.send, self

    def send(self, results: list[Any], **options: Any) -> None:
        if not self._take(tally.take_sending):
            return
        try:
            with Origin(self._canvas, keys=self._id, chord=self._id).entered():
                self.signature.apply_async((results,), **options)
        except Exception as error:
            if self._is_complete and isinstance(error, DatabaseUnavailable | OperationalError):
                log.warning(
                    "chord_body_delayed", extra={"task": self.signature.task, "reason": str(error)}
                )
                return
            with outage_logged(self.signature.task):
                tally.close(self._id, "refused")
            raise
        with outage_logged(self.signature.task):
            tally.close(self._id, "sent")

    def fail(self, report: Callable[[], object]) -> None:
        """:param report: stores the failure as the body's result, and calls ``link_error``"""
        if not self._take(tally.take_failing):
            return
        keys = str(uuid.uuid5(uuid.UUID(self._id), "failure"))
        with Origin(self._canvas, keys=keys, unsent=self._member_ids()).entered():
            report()
        with outage_logged(self.signature.task):
            tally.note_failed(self._id)

    def _take(self, take: Callable[[str], bool]) -> bool:
        """Without the database, Celery goes on as it would alone, unless the dispatcher will."""
        if not self._has_turn:
            self._has_turn = not self._is_complete
            with outage_logged(self.signature.task):
                self._has_turn = take(self._id)
        return self._has_turn

    def _member_ids(self) -> frozenset[str]:
        is_group = signatures.type_of(self.signature) == "group"
        return frozenset(each.id for each in (self.signature.freeze() if is_group else ()))


@contextmanager
def outage_logged(task: str) -> Iterator[None]:
    try:
        yield
    except DatabaseUnavailable as error:
        log.warning("chord_not_counted", extra={"task": task, "reason": str(error)})
