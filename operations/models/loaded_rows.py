"""Signal receivers that correct Sekali's sequences and counters during ``manage.py loaddata``.

Django itself resets only the sequences of primary keys.
"""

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
    """Move the sequences of ``seq`` and ``epoch`` past the values of a loaded row.

    New calls then come after the loaded calls, and new claims get higher fencing tokens.
    """
    if raw:
        with connections[using].cursor() as cursor:
            if isinstance(instance, Operation):
                cursor.execute(_ADVANCE_SEQ, {"past": instance.seq})
            if instance.epoch:
                cursor.execute(_ADVANCE_EPOCH, {"past": instance.epoch})


def _count_only_once(raw: bool, created: bool, using: str, **_: Any) -> None:
    """Undo the trigger's count of a loaded dead letter, which the dump's groups already include."""
    if raw and created:
        with connections[using].cursor() as cursor:
            cursor.execute(_UNDO_COUNT)


def _forget_transaction(instance: LedgerPosition, raw: bool, **_: Any) -> None:
    """Clear the transaction id in a loaded ``LedgerPosition``, since it is another server's.

    Otherwise the totals would stand still until this server had reached that id.
    """
    if raw:
        instance.seen_by = 0
