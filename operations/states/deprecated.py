"""What earlier releases offered for choosing operations. ``next_up`` does that now."""

import uuid
from typing import NamedTuple

from operations.database import fetch_all
from operations.states.deferral import take_back
from operations.states.shared_sql import IN_LINE
from sekali.conf import conf


class OwnerOverWindow(NamedTuple):
    """Deprecated: a result of :func:`owners_over_window`."""

    owner: int
    kind: str


def owners_over_window() -> list[OwnerOverWindow]:
    """Deprecated: the owners who fill the whole window of a kind."""
    sql = f"""
    SELECT owner_id AS owner, kind FROM operations_operation
    WHERE {IN_LINE} AND sent_at IS NOT NULL GROUP BY 1, 2 HAVING count(owner_id) >= %(window)s
    """
    return [OwnerOverWindow(**row) for row in fetch_all(sql, {"window": conf.SEKALI_OWNER_WINDOW})]


def postpone(limit: int) -> int:  # noqa: ARG001
    """Deprecated: there is nothing to do, since ``enqueue_due`` parks what a dead one blocks."""
    return 0


def park(id: uuid.UUID, kind: str) -> bool:
    """Deprecated: ``deferral.take_back`` for a caller that publishes nothing."""
    return take_back(id, kind, send=False) is not None
