"""Turns what Celery's tracer has seen into the ending of an attempt.

The state, the exception and the call that ``retry()`` made are kept in the attempt's details. So
they commit with the end of the attempt, and a lost worker uses up no retry.
"""

import json
import re
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any

from celery import states
from celery.backends.base import DisabledBackend
from celery.exceptions import Retry

from operations.attempts.claim import Claim
from operations.attempts.endings import Decided
from operations.celery.calls import message
from operations.celery.tasks.running import (
    Run,
    as_data,
    delivered,
    has_backend,
    ignores_result,
    next_call,
    stored_call,
)
from operations.celery.tasks.selection import options_of
from operations.database import DatabaseUnavailable, persistently
from operations.errors import BadResult
from operations.kinds import invocation
from operations.observability import logs, redaction, tracebacks
from operations.observability.stored_text import TRACEBACK_LIMIT, text_of
from operations.states import task_payloads
from operations.states.ending_types import Done
from operations.states.shared_sql import EXTRA_RETENTION
from sekali.celery_kinds import FOLLOW_UP_KEY
from sekali.conf import conf

log = logs.get_logger(__name__)


def ending_of_run(run: Run, value: Any = None) -> Done:
    """Return the ending of a run, and note what has happened in the attempt's details.

    :raises Decided: it failed, or asked for a retry
    """
    try:
        ending = _full_ending(run, value)
    except Exception as error:
        if run.claim.session.in_transaction and not run.claim.kind.relayed:
            raise  # the task's changes roll back with its ending
        log.exception("ending_not_described", extra={"task": run.task.name})
        ending = _minimal_ending(run, error)
    if delivery := delivered.get():
        delivery.ending = ending
    if isinstance(ending, Decided):
        raise ending from ending.error
    return ending


def _full_ending(run: Run, value: Any) -> Done | Decided:
    while run.postponed:
        run.postponed[0]()
        del run.postponed[0]
    if _is_requeued(run) and run.next_call is None:
        run.next_call = stored_call(run.claim)
    keeps_children = run.children and not has_backend(run.task)
    if run.state != states.SUCCESS or not _is_done(run) or keeps_children:
        run.claim.details["celery"] = _note(run)
    if _is_done(run):
        return _done(run, value if run.state == states.SUCCESS else None)
    cause: BaseException = _cause(run) or Retry("The task called retry(throw=False).")
    if run.next_call is not None:
        return Decided(cause, retry_in=run.delay)
    throws = run.task.throws or ()
    is_expected = isinstance(cause, tuple(throws) if isinstance(throws, list | set) else throws)
    payload = _erased(run) if is_expected else None
    gave_up = type(cause) is type(run.gave_up_with)  # Celery may have copied it
    return Decided(cause, gave_up=gave_up, is_expected=is_expected, payload=payload)


def _minimal_ending(run: Run, problem: Exception) -> Done | Decided:
    """Return an ending without details, for a run whose full ending could not be built.

    The task has returned or raised, so our own problem is no reason to run it again.
    """
    cause = run.error if isinstance(run.error, BaseException) else problem
    if run.postponed:  # a call of the task is not stored, which an operator must see
        return Decided(problem)
    if _is_done(run):
        return Done(None, payload=_erased(run))
    if run.next_call is not None:
        run.claim.details["celery"] = json.dumps({"state": run.state, "next": run.next_call})
    return Decided(cause, retry_in=run.delay if run.next_call or _is_requeued(run) else None)


def _is_done(run: Run) -> bool:
    # The retry of a task that is no longer selected has gone to Celery.
    is_handed_over = run.state == states.RETRY and run.claim.kind.relayed
    has_ended_well = run.state in (states.SUCCESS, states.IGNORED) or is_handed_over
    return run.next_call is None and has_ended_well


def _is_requeued(run: Run) -> bool:
    """Whether the task has raised ``Reject(requeue=True)``, and that takes effect.

    Celery cannot requeue a message that it has acknowledged.
    """
    is_possible = run.task.acks_late or not run.claim.kind.relayed
    return bool(run.state == states.REJECTED and run.error.requeue and is_possible)


def _cause(run: Run) -> Any:
    return (run.state == states.RETRY and run.error.exc) or run.error


def _note(run: Run) -> str:
    note: dict[str, Any] = {"state": run.state, "next": run.next_call}
    if run.children:
        note["children"] = run.children
    if (cause := _cause(run)) is not None and run.state != states.IGNORED:
        described = DisabledBackend(run.task.app).prepare_exception(cause, "json")
        error = as_data(run.task, described)
        if error is None or len(json.dumps(error)) > conf.SEKALI_RESULT_LIMIT:
            error = described | {"exc_message": [text_of(cause)[:TRACEBACK_LIMIT]]}
        note["error"] = error
        note["traceback"] = tracebacks.formatted(cause)[-TRACEBACK_LIMIT:]
    return json.dumps(note)


def _erased(run: Run) -> str | None:
    """The payload of a task that nobody will replay; None if it keeps its arguments."""
    if options_of(run.task).get("keep_arguments"):
        return None
    if not delivered.get():  # the project's worker does that under the deadline of its settlement
        with suppress(DatabaseUnavailable):
            erase_retries(run.claim)
    return json.dumps(message.erased(run.claim.payload))


def _done(run: Run, value: Any) -> Done:
    task = run.task
    if value is None or ignores_result(task, run.request):
        return Done(None, payload=_erased(run))
    data = as_data(task, value)
    if data is None and not has_backend(task):
        log.warning("task_result_not_stored", extra={"task": task.name})
    try:
        result, returned = invocation.store_result(data)
    except BadResult:  # too large to show, or with NaN or NUL. Only the caller needs it.
        result, returned = None, None if has_backend(task) else json.dumps(json.dumps(data))
    quoted = redaction.places_in(result)  # the caller needs the true result, so only pages hide it
    return Done(result, returned, _erased(run), _lifetime_of_result(run), quoted=quoted)


def _lifetime_of_result(run: Run) -> float | None:
    kept, key = run.task.app.conf.result_expires, run.claim.row.idempotency_key
    if not (seconds := kept.total_seconds() if isinstance(kept, timedelta) else kept):
        return None
    if key and not re.fullmatch(FOLLOW_UP_KEY, key):  # a repeated call would wait for it in vain
        return max(
            float(seconds), run.claim.kind.key_retention.total_seconds() * (1 + EXTRA_RETENTION)
        )
    return float(seconds)


def erase_retries(claim: Claim) -> None:
    if claim.row.prior_epoch is not None:
        persistently(partial(task_payloads.erase_retries, claim.row, stored_call(claim)))


def move_to_queue_of_retry(claim: Claim) -> None:
    if call := next_call({}, claim.details.get("celery")):
        request = call["celery"]
        route = request.get("delivery_info", {}).get("routing_key", "")
        queue = request.get(message.OWN, {}).get("queue", route)
        persistently(partial(task_payloads.move_to_queue, claim.row, queue))
