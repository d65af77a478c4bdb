"""What an operator can do to calls that have not ended: run them now, cancel or signal them.

Each change commits with its entry in the audit log. The admin and ``sekali calls`` use these
functions.
"""

import uuid
from collections.abc import Callable, Collection
from typing import Any

from django.db import transaction

from operations.calling.broker.waking import wake_after_commit
from operations.models import Operation
from operations.operators.bulk_actions.call_filter import with_ids
from operations.store.controls import audit
from operations.store.controls.audit import Author
from operations.store.ending.cancellation import cancel_for_operator
from operations.store.running import steps
from operations.store.waiting import outbox


class NotPossible(Exception):
    """The action does not apply to this call. The message tells the operator why.

    :param in_general: the reason without any call's id, so that a bulk action can group equal
        reasons
    """

    def __init__(self, why: str = "", in_general: str = "") -> None:
        super().__init__(why)
        self.in_general = in_general or why


def _run_now(ids: list[uuid.UUID]) -> Collection[uuid.UUID]:
    # Skip only sleeps. Skipping any other wait, such as for a signal, would make that wait time
    # out.
    sleeping = Operation.objects.filter(pk__in=ids, waiting__type="sleep").select_for_update()
    return outbox.run_now(ids) + steps.skip_waits(list(sleeping.values_list("pk", flat=True)))


def _cancel(ids: list[uuid.UUID]) -> Collection[uuid.UUID]:
    cancelled, woken = cancel_for_operator(ids)
    wake_after_commit(woken)
    return cancelled


_CHANGES: dict[str, Callable[[list[uuid.UUID]], Collection[uuid.UUID]]] = {
    "run_now": _run_now,
    "cancel": _cancel,
    "terminate": _cancel,  # the caller then also tells the worker to stop the task
}


def apply(action: str, ids: list[uuid.UUID], author: Author, reason: str) -> int:
    """Apply an action, and return the number of calls that it has changed."""
    return len(apply_to(action, ids, author, reason))


@transaction.atomic
def apply_to(
    action: str, ids: list[uuid.UUID], author: Author, reason: str
) -> Collection[uuid.UUID]:
    """Apply an action, and return the ids of the calls that it has changed."""
    changed = _CHANGES[action](ids)
    # Record each call's task, because the audit entry outlives the call. Leave out the arguments,
    # because the audit log can't be erased.
    entries = [
        {"action": f"operation.{action}", "subject": f"operation:{id}", "before": {"kind": kind}}
        for id, kind in with_ids(list(changed)).values_list("pk", "kind")
    ]
    audit.record_all(author, entries, reason=reason)
    return changed


def awaited_signal(operation: Operation) -> str:
    """Return the name of the signal that a call waits for, even while polling, or ``""``."""
    if not operation.is_open or operation.cancel_requested:
        return ""
    waits = operation.steps.filter(type="signal", finished_at=None).order_by("-pk")
    return waits.values_list("name", flat=True).first() or ""


@transaction.atomic
def send_signal(operation: Operation, name: str, value: Any, author: Author, reason: str) -> None:
    """Send a call the signal that it is waiting for.

    The audit log records only the signal's name, because a value could never be erased from there.
    Unlike code, an operator can't signal before the wait begins, so a mistyped name is an error.

    :raises NotPossible: the call is not waiting for this signal
    :raises ValueError: the value is too large
    """
    if not (awaited := awaited_signal(operation)):
        raise NotPossible("The operation does not wait for a signal.")
    if name != awaited:
        raise NotPossible(f"The operation waits for the signal {awaited!r}, not for {name!r}.")
    if not steps.signal(operation.pk, name, value):
        raise NotPossible(f"The signal {name!r} has arrived already, or the wait has just ended.")
    subject = f"operation:{operation.pk}"
    audit.record(author, "operation.signal", subject, reason=reason, after={"signal": name})
