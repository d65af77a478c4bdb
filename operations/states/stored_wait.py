"""Writes and reads the column ``deferred_for``, which holds the :class:`Wait` of a deferral.

The column also holds a *stamp*: the call's ``deferrals`` and ``epoch`` after that deferral. A later
attempt or deferral changes one of them, even in release 0.14, which doesn't know the column. So a
value with another stamp is outdated, and is ignored.
"""

from typing import Any

from operations.database import fetch_one
from operations.errors import Wait
from operations.states.claimed_row import ClaimedRow


def _has_stamp(epoch: str) -> str:
    return f"deferred_for ->> 'stamp' = concat(deferrals, ':', {epoch})"


#: SQL for the code of a pending call's deferral, or NULL.
CODE = f"CASE WHEN {_has_stamp('epoch')} THEN deferred_for ->> 'code' END"


def new_value(epoch_before: str, epoch_after: str) -> str:
    """Return SQL for the column, in an ``UPDATE`` that also adds one to ``deferrals``.

    The statement takes the fields of a :class:`Wait` as parameters. ``since`` is kept as long as
    the call is deferred again and again with the same code.
    """
    return f"""jsonb_build_object(
        'code', %(code)s::text, 'subject', %(subject)s::text, 'backend', %(backend)s::text,
        'stamp', concat(deferrals + 1, ':', {epoch_after}),
        'since', CASE WHEN {_has_stamp(epoch_before)} AND deferred_for ->> 'code' = %(code)s::text
            THEN deferred_for -> 'since'
            ELSE to_jsonb(date_part('epoch', statement_timestamp())) END)"""


def read(deferred_for: dict[str, Any] | None, deferrals: int, epoch: int | None) -> Wait | None:
    """Return the wait that these columns of a call describe, unless it is outdated."""
    if not deferred_for or deferred_for.get("stamp") != f"{deferrals}:{epoch or ''}":
        return None
    return Wait(*(deferred_for[name] for name in Wait._fields))


_OF_CALL = "SELECT deferred_for, deferrals FROM operations_operation WHERE id = %(id)s"


def before(claim: ClaimedRow) -> Wait | None:
    """Return what the call was deferred for just before this claim."""
    row = fetch_one(_OF_CALL, {"id": claim.id})
    return read(**row, epoch=claim.prior_epoch) if row else None
