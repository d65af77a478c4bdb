"""Where the call that ``retry()`` makes is stored: in the running call's row, or in a new one.

Usually it becomes the next attempt, which is stored when the running attempt ends. A task may go on
after ``retry(throw=False)``, possibly until its hard time limit, which is final on the project's
worker. So that retry gets a row of its own, as does a second retry of one attempt. If the task then
raises the ``Retry``, ``child.run_endings`` makes it the next attempt after all.
"""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

from operations.celery.caller import after_commit
from operations.celery.caller.call import OutgoingCall
from operations.celery.calls.running import Run, SeparateRetry
from sekali.stored_call import MEMBERS, StoredCall

#: A retry with its own row starts no sooner, so that its task has the time to raise the ``Retry``.
TIME_TO_RAISE = timedelta(seconds=2)


def take(call: OutgoingCall, run: Run, store: Callable[..., None], producer: Any) -> None:
    """Take a retry of the running task.

    :param store: stores the call in a row of its own, and takes a producer and ``has_returned``
    """
    submission = call.submission
    assert submission.sent is not None
    _keep_hidden(call, StoredCall(submission.sent), StoredCall(run.claim.payload))
    payload = {name: submission.sent[name] for name in MEMBERS}
    eta = call.message.time("eta", call.task.app)
    has_same_id = call.task_id == str(run.request["id"])
    can_be_next = has_same_id and not run.will_run_again
    if can_be_next and not (call.kind.runs_on_celery_worker and run.goes_on_after_retry):
        run.retry_with(payload, eta)
        after_commit.publish([call], producer)  # only its event ``task-sent``
        return

    if not has_same_id:
        run.children.append(call.task_id)
    if "scope" not in call.own:
        submission.scope = run.claim.scope
    if "owner" not in call.own:
        submission.owner = run.claim.owner_id
    if can_be_next and call.kind.unique:
        submission.variant = str(call.id)  # no other call may join a row that can be withdrawn
    # The task's transaction may roll back, and under ``drain()`` nothing can kill the task.
    if run.claim.session.in_transaction or call.kept.is_drained:
        run.postponed.append(partial(store, None, has_returned=True))
        retry = SeparateRetry(payload, eta, postponed=run.postponed[-1])
    else:
        if can_be_next:
            _leave_time_to_raise(call, eta)
        store(producer)
        retry = SeparateRetry(payload, eta, id=call.id)
    run.has_sent_retry = True
    if can_be_next and (retry.postponed or call.is_new):
        run.separate_retry = retry


def _keep_hidden(call: OutgoingCall, retry: StoredCall, first: StoredCall) -> None:
    """Let a retry hide the arguments that the first call hides."""
    for mask in first.request.keys() & {"argsrepr", "kwargsrepr"}:  # Celery drops them
        retry.request.setdefault(mask, first.request[mask])
    if personal := first.personal_copies(call.named):  # a deploy may have removed the option
        retry.payload.update(personal | call.named)
        retry.note_personal({*personal, *call.kind.personal})


def _leave_time_to_raise(call: OutgoingCall, eta: datetime | None) -> None:
    """Delay the row of a retry, unless it could then expire. Its payload keeps the true ``eta``."""
    earliest = datetime.now(UTC) + TIME_TO_RAISE
    expires = call.message.time("expires", call.task.app)
    if (eta is None or eta < earliest) and (expires is None or expires > earliest + TIME_TO_RAISE):
        call.message.headers["eta"] = earliest.isoformat()
