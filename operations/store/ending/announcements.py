"""Tracks *announcements*, which tell Celery once that a call is dead or cancelled.

A call needs an announcement if it has ended without a worker reporting that to Celery.

::

    unannounced ──reserve──▶ announcing ──finish──▶ announced
         │  ▲                    │                      ▲
         │  └──────release───────┘                      │
         └───────────take, which reopen undoes──────────┘

An announcement runs the project's code, so no transaction can lock the row meanwhile. The row is
reserved by a ``sent_at`` in the future instead.
"""

import json
import uuid
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from django.db import transaction

from operations.formats.celery_kinds import CELERY_PREFIX
from operations.formats.stored_notes import AttemptNote
from operations.store.accepting import deployments
from operations.store.database import Row, execute, fetch_one, search
from operations.store.ending import cancellation, operation_errors
from operations.store.running.task_payloads import NOTE
from sekali.conf import conf

#: An SQL condition: Celery has not been told that the call is dead or cancelled, and no process is
#: telling it now. The first line must match the condition of the index ``operations_unannounced``.
_IS_UNANNOUNCED = f"""
announced IS NULL AND kind LIKE '{CELERY_PREFIX}%%' AND state IN ('dead', 'cancelled')
AND (sent_at > statement_timestamp()) IS NOT TRUE
"""
_UNANNOUNCED = f"""
SELECT id, kind FROM operations_operation
WHERE {_IS_UNANNOUNCED} AND kind = ANY(%(kinds)s::text[]) AND {deployments.IS_OURS}
  AND (%(may_unpickle)s OR payload #> '{{celery,sekali,opaque}}' IS NULL)
ORDER BY finished_at LIMIT 200
"""


def find_unannounced(kinds: Sequence[str], *, may_unpickle: bool) -> list[Row]:
    """Return ``id`` and ``kind`` of dead or cancelled calls that Celery hasn't been told about.

    Calls of other deployments, and calls that a process is already announcing, are left out.

    :param may_unpickle: include calls whose arguments aren't JSON
    """
    parameters = {"kinds": kinds, "may_unpickle": may_unpickle, **deployments.parameters()}
    return search(_UNANNOUNCED, parameters)


#: Reserves a dead or cancelled call, so that only this process tells Celery about it. A second
#: reservation marks the call as announced at once, so there is no third try: an error callback may
#: have killed the first process. ``is_forgotten`` marks a call without Sekali's notes that ended
#: over an hour ago, for which nobody waits any more.
_RESERVE = f"""
UPDATE operations_operation AS o
SET sent_at = statement_timestamp() + make_interval(secs => %(length)s),
    announced = CASE WHEN last_sent > finished_at THEN true END
FROM (
    SELECT sent_at AS last_sent FROM operations_operation
    WHERE id = %(id)s AND ({_IS_UNANNOUNCED} AND state = COALESCE(%(state)s, state)) IS TRUE
    FOR NO KEY UPDATE SKIP LOCKED
) AS free
WHERE id = %(id)s
RETURNING id, kind, state, error, payload, attempts, epoch, captured, scope, sent_at, last_sent,
    owner_id, resource, canvas ->> 'id' AS canvas, {NOTE},
    payload #> '{{celery,sekali}}' IS NULL
        AND finished_at < statement_timestamp() - interval '1 hour' AS is_forgotten,
    (SELECT max(started_at) FROM operations_attempt
     WHERE operation_id = o.id AND outcome = 'lost') AS lost_attempt_began,
    (SELECT outcome FROM operations_attempt
     WHERE operation_id = o.id AND epoch = o.epoch AND details -> 'celery' IS NOT NULL) AS traced
"""


def reserve(id: uuid.UUID, *, state: str | None = None) -> Row | None:
    """Reserve a call for ``SEKALI_CLAIM_TTL`` seconds, and return its row for the announcement.

    Return None if another process was faster, or if the call is not in the given ``state``.
    """
    return fetch_one(_RESERVE, {"id": id, "state": state, "length": conf.SEKALI_CLAIM_TTL})


#: Ends a process's reservation to tell Celery that a call has ended. The statement does nothing if
#: ``sent_at`` has changed meanwhile, as it does when the call is replayed.
_END_RESERVATION = """
UPDATE operations_operation SET announced = %(announced)s, sent_at = %(last_sent)s
WHERE id = %(id)s AND sent_at = %(sent_at)s
"""


def finish(reserved: Row) -> None:
    """Record that Celery has been told about the end of a call from :func:`reserve`."""
    _end_reservation(reserved, announced=True)


def release(reserved: Row) -> None:
    """Undo :func:`reserve` when the result backend is down, so that Celery is told later."""
    _end_reservation(reserved, announced=None)


def _end_reservation(reserved: Row, *, announced: bool | None) -> None:
    parameters = {name: reserved[name] for name in ("id", "sent_at", "last_sent")}
    execute(_END_RESERVATION, parameters | {"announced": announced})


_TAKE = f"""
UPDATE operations_operation SET announced = true
WHERE id = %(id)s AND (state = %(state)s AND {_IS_UNANNOUNCED}) IS TRUE
"""


def take(id: uuid.UUID, state: str) -> bool:
    """Mark a call in this ``state`` as reported to Celery. Return False if no row changed."""
    return bool(execute(_TAKE, {"id": id, "state": state}))


#: Changing ``sent_at`` voids the reservation of a dispatcher that has found nothing to report.
_REOPEN = f"""
UPDATE operations_operation AS o SET announced = NULL, sent_at = LEAST(sent_at, finished_at)
WHERE id = %(id)s AND (state = %(state)s) IS TRUE RETURNING id, epoch, {NOTE}
"""
_REPLACE_NOTE = """
UPDATE operations_attempt SET details = details || %(details)s::jsonb
WHERE operation_id = %(id)s AND epoch = %(epoch)s AND details ->> 'celery' = %(note)s
"""


@transaction.atomic
def reopen(id: uuid.UUID, state: str) -> None:
    """Ask for an announcement of a call in this ``state``, since its worker's report has failed."""
    if row := fetch_one(_REOPEN, {"id": id, "state": state}):
        details: dict[str, str] = {}
        replace(AttemptNote.read(row["note"]), is_unreported=True).store_in(details)
        execute(_REPLACE_NOTE, row | {"details": json.dumps(details)})


#: An SQL condition: the call still waits for the revoked message, or runs because of it. Each
#: attempt gets a message of its own, so revoking an older message must not cancel a later attempt.
_IS_OF_MESSAGE = """o.id = %(id)s AND (
    o.state = 'pending' AND COALESCE(o.epoch, 0) = %(epoch)s OR o.claimed_by = %(claimed_by)s
) IS TRUE"""
_NOTE_TERMINATION = """
INSERT INTO operations_attempt (operation_id, epoch, kind, worker, started_at, finished_at, outcome,
    category, dependency, error_type, message)
SELECT id, epoch, kind, claimed_by, started_at, statement_timestamp(), 'revoked', '', '', '', ''
FROM operations_operation
WHERE id = %(id)s AND (state = 'running' AND claimed_by = %(claimed_by)s) IS TRUE
ON CONFLICT DO NOTHING
"""
_TERMINATED = {
    "title": "Terminated",
    "detail": "It was terminated while it ran. What it had committed stays.",
}


@transaction.atomic(savepoint=False)
def revoke(id: uuid.UUID, *, epoch: int, claimed_by: str, expired: bool) -> list[str]:
    """Cancel a call whose message a worker has discarded, or whose task it has terminated.

    :returns: the resource of the call, if it was cancelled just now
    """
    message: dict[str, Any] = {"id": id, "epoch": epoch, "claimed_by": claimed_by}
    why = operation_errors.of_expiry() if expired else operation_errors.of_revocation()
    if epoch:  # the message is not for the call's first attempt
        ending = "expired" if expired else "was revoked"
        why["detail"] = f"It {ending} before its next attempt. What it had committed stays."
    if execute(_NOTE_TERMINATION, message):
        why |= _TERMINATED
    rows = cancellation.cancel_where(_IS_OF_MESSAGE, error=json.dumps(why), **message)
    return [row["resource"] for row in rows]
