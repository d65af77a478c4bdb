"""Writes the rows of calls: all of them, or none."""

import json
from collections.abc import Sequence
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from functools import partial

from django.db import IntegrityError, ProgrammingError, transaction

from operations.celery.caller.storing import Call
from operations.celery.calls import publishing
from operations.celery.calls.deadline import Deadline
from operations.database import Row, fetch_one, persistently
from operations.errors import KeyReused
from operations.kinds.payload import Input
from operations.states import acceptance, plain_calls
from sekali.crashpoints import crash_point

_TASK_ID = "SELECT payload #>> '{celery,id}' AS id FROM operations_operation WHERE id = %(id)s"
#: ``datetime.max`` may stand for "never". Another clock must not carry it past the last year.
_LATEST = datetime(9999, 1, 1, tzinfo=UTC)


def insert(calls: Sequence[Call], *, can_send: bool) -> None:
    """Set the ``task_id`` of each call, and the ``ticket`` of those that are to be published.

    :param can_send: otherwise all are left to the dispatcher
    """
    try:
        persistently(partial(_insert, calls, can_send))
    except ProgrammingError:  # the server has refused them, so there is no doubt about their fate
        for call in calls:
            call.has_reached_database = False
        raise


def _insert(calls: Sequence[Call], can_send: bool) -> None:
    if not (calls := [call for call in calls if not _was_stored(call)]):
        return
    paused = {app: publishing.paused_queues(app) for app in {call.task.app for call in calls}}
    reachable = {app for app in paused if can_send and not publishing.breaker_of(app).is_open}
    for call in calls:
        app, queue = call.task.app, call.submission.queue
        call.submission.send = queue is not None and app in reachable and queue not in paused[app]
        call.deadline, call.has_reached_database = Deadline(call.id), True
    if not (all(map(_is_plain, calls)) and _insert_plain(calls)):
        with transaction.atomic() if len(calls) > 1 else nullcontext():
            for call in calls:
                _submit(call)


def _was_stored(call: Call) -> bool:
    """An earlier try may have committed, with only its response lost."""
    if row := call.has_reached_database and acceptance.find_new(call.id):
        call.note_stored(row["created_at"], is_due=call.submission.send and row["sent"])
    return bool(row)


def _is_plain(call: Call) -> bool:
    kind, submission = call.kind, call.submission
    has_rule = kind.resource or kind.unique or kind.rate or kind.rate_key or kind.expires
    return kind.relayed and not has_rule and submission.key is None and submission.owner is None


def _insert_plain(calls: Sequence[Call]) -> bool:
    rows = [_row_of(call) for call in calls]
    if (created_at := plain_calls.accept(rows)) is None:
        return False
    crash_point("accept.stored")
    for call, row in zip(calls, rows, strict=True):
        call.note_stored(created_at, is_due=row["send"])
    return True


def _row_of(call: Call) -> Row:
    submission = call.submission
    return {
        "id": str(call.id),
        "kind": submission.kind.name,
        "payload": submission.sent,
        **{name: getattr(submission, name) for name in plain_calls.COPIED},
        **plain_calls.times(*_durations(call), can_send=submission.send),
    }


def _durations(call: Call) -> tuple[timedelta | None, timedelta | None]:
    """From now until ``eta`` and ``expires``. The database may have another clock."""
    now = datetime.now(UTC)
    eta, expires = (call.message.time(name, call.task.app) for name in ("eta", "expires"))
    return (
        min(eta, _LATEST) - now if eta else None,
        min(expires, _LATEST) - now if expires else None,
    )


def _submit(call: Call) -> None:
    submission, data = call.submission, call.submission.sent or {}
    submission.run_after, submission.expires = delay, expires = _durations(call)
    if delay and expires:  # here it counts from the start
        submission.expires = (expires - max(delay, timedelta(0))) or timedelta.resolution
    # No limit applies, since the broker would have taken the message.
    submission.input = Input(data, json.dumps(data), "", data)
    try:
        row = submission.accept(lambda: None).operation
    except KeyReused:
        if not call.is_follow_up:
            raise
        return  # an earlier attempt has sent it, with the result that it had
    except IntegrityError as error:
        if "(owner_id)=" not in str(error):
            raise
        raise ValueError("owner is not an existing user.") from error
    if row["id"] == call.id:
        call.note_stored(row["created_at"], is_due=row.get("sent", False))
    else:
        earlier = fetch_one(_TASK_ID, {"id": row["id"]}) or {}
        call.task_id = str(earlier.get("id") or row["id"])
