"""Writes and reads the column ``deferred_for``, which holds the :class:`Wait` of a deferral.

The column also holds a *stamp*: the call's ``deferrals`` and ``epoch`` after that deferral. A later
attempt or deferral changes one of them. So a value with another stamp is outdated, and is ignored.
"""

from collections.abc import Sequence
from typing import Any

from django.db.models import Q, TextField, Value
from django.db.models.fields.json import KT
from django.db.models.functions import Concat
from django.db.models.lookups import Exact, In

from operations.errors import Wait
from operations.store.claiming.claimed_row import ClaimedRow
from operations.store.database import fetch_one


def _has_stamp(epoch: str) -> str:
    return f"deferred_for ->> 'stamp' = concat(deferrals, ':', {epoch})"


#: SQL for whether the column of a pending call describes its latest deferral.
IS_CURRENT = _has_stamp("epoch")
#: The condition of the index ``operations_deferred``.
IS_INDEXED = "deferred_for IS NOT NULL AND finished_at IS NULL"
#: The columns that :func:`of` reads.
FIELDS = ("deferred_for", "deferrals", "epoch")
#: SQL for whether a call's message has reached a worker that doesn't know its ``kind``.
IS_NOT_ON_WORKER = f"({IS_CURRENT} AND deferred_for ->> 'code' = 'not_on_worker') IS TRUE"


def has_code(codes: Sequence[str]) -> Q:
    """Return a filter for the pending calls whose latest deferral has one of these codes."""
    stamp = Concat("deferrals", Value(":"), "epoch", output_field=TextField())
    return Q(
        In(KT("deferred_for__code"), codes),
        Exact(KT("deferred_for__stamp"), stamp),
        deferred_for__isnull=False,
    )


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


def of(call: Any) -> Wait | None:
    """Return what a pending call was deferred for, unless it has had an attempt since."""
    return _read(call.deferred_for, call.deferrals, call.epoch)


def is_not_on_worker(call: Any) -> bool:
    wait = of(call)
    return wait is not None and wait.code == "not_on_worker"


def _read(deferred_for: dict[str, Any] | None, deferrals: int, epoch: int | None) -> Wait | None:
    if not deferred_for or deferred_for.get("stamp") != f"{deferrals}:{epoch or ''}":
        return None
    return Wait(*(deferred_for[name] for name in Wait._fields))


_OF_CALL = "SELECT deferred_for, deferrals FROM operations_operation WHERE id = %(id)s"


def before(claim: ClaimedRow) -> Wait | None:
    """Return what the call was deferred for just before this claim."""
    row = fetch_one(_OF_CALL, {"id": claim.id})
    return _read(**row, epoch=claim.prior_epoch) if row else None
