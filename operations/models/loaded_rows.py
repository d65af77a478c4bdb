"""What ``manage.py loaddata`` must do besides saving rows. Django resets only primary keys."""

from typing import Any

from django.db import connections
from django.db.models.signals import post_save, pre_save

from operations.models.attempt import Attempt
from operations.models.dead_letter import DeadLetter
from operations.models.ledger import LedgerPosition
from operations.models.operation import Operation

_ADVANCE = """
SELECT setval(sequence, %(past)s) FROM CAST({} AS regclass) AS sequence
WHERE nextval(sequence) < %(past)s
"""
_ADVANCE_SEQ = _ADVANCE.format("pg_get_serial_sequence('operations_operation', 'seq')")
_ADVANCE_EPOCH = _ADVANCE.format("'operations_epoch'")
_UNDO_COUNT = """
DELETE FROM operations_lettergroupchange
WHERE id = currval(pg_get_serial_sequence('operations_lettergroupchange', 'id'))
"""


def connect() -> None:
    post_save.connect(_advance_sequences, Operation)
    post_save.connect(_advance_sequences, Attempt)
    post_save.connect(_count_only_once, DeadLetter)
    pre_save.connect(_forget_transaction, LedgerPosition)


def _advance_sequences(instance: Any, raw: bool, using: str, **_: Any) -> None:
    """New operations come after the loaded ones, and new claims fence out the loaded ones."""
    if raw:
        with connections[using].cursor() as cursor:
            if isinstance(instance, Operation):
                cursor.execute(_ADVANCE_SEQ, {"past": instance.seq})
            if instance.epoch:
                cursor.execute(_ADVANCE_EPOCH, {"past": instance.epoch})


def _count_only_once(raw: bool, created: bool, using: str, **_: Any) -> None:
    """A trigger has just counted the letter, but the groups in the same dump include it."""
    if raw and created:
        with connections[using].cursor() as cursor:
            cursor.execute(_UNDO_COUNT)


def _forget_transaction(instance: LedgerPosition, raw: bool, **_: Any) -> None:
    """The totals would wait until this server had reached the other one's transaction id."""
    if raw:
        instance.seen_by = 0
