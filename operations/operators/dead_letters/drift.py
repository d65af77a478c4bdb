"""Records a *drift*, where the database and an external service disagree, as a dead letter.

A drift has one open dead letter, with the message of the latest report. After a discard, the drift
gets a new dead letter only if its message changes. After a replay, any new report creates one.
"""

import hashlib

from django.db import transaction

from operations.formats.choices import Category
from operations.observability.redaction import redact
from operations.observability.signature import signature
from operations.observability.stored_text import MESSAGE_LIMIT, storable
from sekali.database import sql_cursor

#: Maps an operation's name to the name of the operation that rechecks its drifts.
_recheck_kinds: dict[str, str] = {}

# Frees the ``message_id`` of a discarded dead letter if the drift's message has changed, so that
# _INSERT adds a new dead letter.
_RELEASE_DISCARDED = """
UPDATE operations_deadletter SET message_id = message_id || ':' || id
WHERE message_id = %(message_id)s AND state = 'discarded' AND message <> %(message)s
"""
_INSERT = """
INSERT INTO operations_deadletter AS known
    (message_id, kind, idempotency_key, attempts, category, dependency, error_type, message,
     traceback, signature, queue, state, created_at, reason, headers)
VALUES (%(message_id)s, %(kind)s, '', 0, %(category)s, %(dependency)s, %(error_type)s, %(message)s,
    '', %(signature)s, '', 'open', statement_timestamp(), '', jsonb_build_object(
        'subject', %(subject)s::text))
ON CONFLICT (message_id) WHERE message_id <> '' DO UPDATE SET message = excluded.message
WHERE known.state = 'open' AND known.message <> excluded.message
RETURNING xmax = 0 AS is_new
"""


def report(kind: str, drift: str, subject: str, message: str, *, dependency: str = "") -> bool:
    """Report a drift as a dead letter, or update its open one.

    :param kind: the kind of the operations concerned
    :param drift: the name of the disagreement, e.g. ``DoneButRefunded``
    :param subject: what the drift is about, e.g. the id of an operation
    :param message: must be the same text as long as the drift is the same
    :returns: whether there is a new dead letter
    """
    digest = hashlib.sha256(f"{kind}\n{drift}\n{subject}".encode()).hexdigest()[:40]
    text = storable(redact(message, MESSAGE_LIMIT))[:MESSAGE_LIMIT]
    parameters = {
        "message_id": f"drift:{digest}",
        "kind": kind,
        "category": Category.DRIFT,
        "dependency": dependency,
        "error_type": drift,
        "message": text,
        "signature": signature(Category.DRIFT, drift, text, kind),
        "subject": subject,
    }
    with transaction.atomic(), sql_cursor() as cursor:
        cursor.execute(_RELEASE_DISCARDED, parameters)
        cursor.execute(_INSERT, parameters)
        row = cursor.fetchone()
        return row is not None and bool(row[0])


def register_recheck(kind: str, recheck_kind: str) -> None:
    """Register the operation ``recheck_kind`` to recheck the drifts of ``kind``.

    Replaying a drift's dead letter calls that operation with ``drift`` and ``subject``, as they
    were reported.
    """
    _recheck_kinds[kind] = recheck_kind


def recheck_kind_of(kind: str) -> str | None:
    """Return the name of the operation that rechecks the drifts of ``kind``, or None."""
    return _recheck_kinds.get(kind)
