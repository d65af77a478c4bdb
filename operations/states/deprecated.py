"""Deprecated functions with which earlier releases chose calls and found lost messages."""

import uuid
from collections.abc import Mapping
from datetime import datetime
from typing import NamedTuple

from operations.database import execute, fetch_all
from operations.states import outbox, unknown_kinds
from operations.states.deferral import set_aside
from operations.states.ending_types import Failure
from operations.states.messages import Envelope, messages
from operations.states.shared_sql import IS_READY
from sekali.conf import conf


class OwnerOverWindow(NamedTuple):
    """Deprecated: a result of :func:`owners_over_window`."""

    owner: int
    kind: str


def owners_over_window() -> list[OwnerOverWindow]:
    """Deprecated: return the owners whose sent calls fill ``SEKALI_OWNER_WINDOW``, by ``kind``."""
    sql = f"""
    SELECT owner_id AS owner, kind FROM operations_operation
    WHERE {IS_READY} AND sent_at IS NOT NULL GROUP BY 1, 2 HAVING count(owner_id) >= %(window)s
    """
    return [OwnerOverWindow(**row) for row in fetch_all(sql, {"window": conf.SEKALI_OWNER_WINDOW})]


def postpone(limit: int) -> int:  # noqa: ARG001
    """Deprecated: do nothing, since ``enqueue_due`` sets aside calls that a dead call blocks."""
    return 0


def park(id: uuid.UUID, kind: str) -> bool:
    """Deprecated: ``deferral.set_aside`` for a caller that publishes nothing."""
    return set_aside(id, kind) is not None


def expire_waiting(id: uuid.UUID, failure: Failure) -> list[Envelope]:
    """Deprecated: make a dead letter of a pending call that was deferred for too long."""
    return unknown_kinds.give_up("", id, failure).woken


def due_kinds() -> dict[str, int]:
    """Deprecated: for each ``kind`` with due calls, return how many calls are marked as sent."""
    sql = f"""
    SELECT kind, count(*) FROM operations_operation
    WHERE kind = ANY(%(kinds)s::text[]) AND {IS_READY} AND sent_at IS NOT NULL GROUP BY kind
    """
    due = dict.fromkeys(outbox.due(), 0)
    rows = fetch_all(sql, {"kinds": list(due)}, indexed=True) if due else []
    return due | {row["kind"]: row["count"] for row in rows}


def enqueue_due_of(kind: str, limit: int, *, sendable: object = None) -> list[Envelope]:  # noqa: ARG001
    """Deprecated: call ``enqueue_due`` for one ``kind``. Limits are checked when attempts start."""
    return outbox.enqueue_due([kind], limit)


def enqueue_lost(sent_before: Mapping[str, datetime], limit: int) -> list[Envelope]:
    """Deprecated: mark overdue calls as sent again, and return their messages.

    :param sent_before: for each ``kind``, the time by which a call must have been sent
    """
    sql = f"""
    UPDATE operations_operation
    SET sent_at = statement_timestamp(), due_at = statement_timestamp() + %(pause)s * interval '1 s'
    WHERE id = ANY(ARRAY(
        SELECT id FROM operations_operation
        WHERE {IS_READY} AND due_at <= statement_timestamp()
          AND sent_at <= (%(times)s::timestamptz[])[array_position(%(kinds)s::text[], kind::text)]
        LIMIT %(limit)s FOR NO KEY UPDATE SKIP LOCKED
    ))
    RETURNING id, kind, sent_at
    """
    parameters = {"kinds": list(sent_before), "times": list(sent_before.values()), "limit": limit}
    return messages(fetch_all(sql, {**parameters, "pause": conf.SEKALI_RESEND_INTERVAL}))


def mark_unsent(before: datetime, limit: int) -> int:
    """Deprecated: mark the calls sent by the time ``before`` as unsent, and return how many."""
    sql = f"""
    UPDATE operations_operation SET sent_at = NULL, due_at = statement_timestamp()
    WHERE id = ANY(ARRAY(
        SELECT id FROM operations_operation
        WHERE {IS_READY} AND sent_at <= %(before)s LIMIT %(limit)s FOR NO KEY UPDATE SKIP LOCKED
    ))
    """
    return execute(sql, {"before": before, "limit": limit})
