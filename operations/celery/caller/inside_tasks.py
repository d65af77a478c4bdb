"""The calls that a running task makes: its retry, its replacement and its children."""

from functools import partial
from typing import Any

from operations.celery.caller import retries, storing
from operations.celery.caller.call import OutgoingCall
from operations.celery.caller.causes import Cause
from operations.celery.caller.groups import Group
from operations.celery.calls.running import Run


def take(call: OutgoingCall, run: Run, group: Group | None, producer: Any) -> bool:
    """Note the call on the running task. Return False if it is still to be stored as usual."""
    if call.cause is Cause.RETRY:
        retries.take(call, run, partial(storing.store, [call]), producer)
        return True
    if call.cause is Cause.REPLACEMENT:
        # Forget the state from ``update_state()``, so that the ``Ignore`` which ``replace()``
        # raises next is not taken for a failure.
        run.reported = None, None
        if run.claim.session.in_transaction:
            _postpone(call, run, group)
            return True
    if call.task_id != str(run.request["id"]):
        run.children.append(call.task_id)
    return False


def _postpone(call: OutgoingCall, run: Run, group: Group | None) -> None:
    """Store a replacement once the task's function has ended.

    ``replace()`` raises ``Ignore`` next, so an ``atomic()`` block in that function would roll the
    call back.
    """
    together = group.postponed if group else []
    if not together:
        run.postponed.append(partial(storing.store, together, None, has_returned=True))
    together.append(call)
