"""Replays dead letters (dead → pending), or discards them (dead → cancelled)."""

import json
import uuid
from datetime import timedelta
from typing import Any

from django.db import transaction

from operations.definitions import registry
from operations.definitions.payload import Input, derived_columns
from operations.errors import ClaimLost
from operations.formats.choices import LetterState
from operations.store.accepting import new_rows
from operations.store.claiming.next_up import wake_on_commit
from operations.store.database import execute, fetch_one
from operations.store.ended import last_arguments
from operations.store.ending import operation_errors
from operations.store.shared_sql import KEEP_KEYS

REPLAY = """
WITH letter AS (
    UPDATE operations_deadletter
    SET state = 'replayed', decided_by_id = %(by)s, decided_at = statement_timestamp(),
        reason = %(reason)s
    WHERE id = %(letter)s AND state = 'open'
      AND operation_id IN (SELECT id FROM operations_operation WHERE state = 'dead')
    RETURNING operation_id
)
UPDATE operations_operation AS o
SET state = 'pending', error = NULL, finished_at = NULL, version = version + 1,
    attempts = 0, losses = 0, bugs = 0, deferrals = 0, deferred_since = NULL,
    retry_base = 0, unique_key = NULL, parked = false, announced = NULL, batch_limit = NULL,
    deferred_for = NULL,
    sent_at = NULL, not_before = statement_timestamp(), due_at = statement_timestamp()
FROM letter WHERE o.id = letter.operation_id AND o.state = 'dead'
"""
_CALL = """
SELECT o.id, o.kind, o.owner_id, o.payload, o.payload_revision, o.validated, o.resource, o.rate_key
FROM operations_deadletter AS letter JOIN operations_operation AS o ON o.id = letter.operation_id
WHERE letter.id = %(letter)s
"""


def replay(letter: int, *, by: int | None, reason: str = "") -> bool:
    """Make a dead call pending again, and reset its count of attempts.

    A Celery call gets the arguments of its last retry. Calls that the dead call has blocked stay
    blocked until it has ended.

    :param letter: primary key of the dead letter
    :param by: primary key of the user who decided, or None for the command line
    :returns: False if the dead letter is not open
    """
    call = fetch_one(_CALL, {"letter": letter})
    payload = call and last_arguments.payload_for_replay(call["id"], call["kind"], call["payload"])
    if not (call and payload):
        return _reopen(letter, by, reason)
    columns = {name: call[name] for name in ("validated", "resource", "rate_key")}
    # A task that this process doesn't know, or whose options have changed, keeps its resource.
    if (kind := registry.find(call["kind"])) and kind.template_names & kind.field_names <= {
        *payload
    }:
        input = Input(payload, json.dumps(payload), "", payload)
        columns |= derived_columns(kind, input, id=call["id"], owner=call["owner_id"])
    return replay_edited(
        letter,
        payload,
        revision=call["payload_revision"],
        after_effects=True,
        by=by,
        reason=reason,
        **columns,
    )


def _reopen(letter: int, by: int | None, reason: str) -> bool:
    return execute(REPLAY, {"letter": letter, "by": by, "reason": reason}) == 1


RENEW = """
UPDATE operations_operation
SET payload = jsonb_set(payload, '{celery}', (payload -> 'celery') || %(changes)s::jsonb),
    queue = COALESCE(%(changes)s::jsonb #>> '{sekali,queue}', queue)
WHERE id = %(id)s
"""


def renew(id: uuid.UUID, changes: dict[str, Any]) -> None:
    """Update a stored Celery call with ``changes``, such as its task's new time limits or route.

    Call this in the transaction that replays the call.
    """
    execute(RENEW, {"id": id, "changes": json.dumps(changes)})


#: Replaces a dead call's payload, and keeps the old payload in the dead letter. The idempotency
#: record is unchanged, so a duplicate of the original request still finds the call.
EDIT_PAYLOAD = """
WITH dead AS (
    SELECT o.id, o.payload, o.resource, letter.id AS letter
    FROM operations_deadletter AS letter
    JOIN operations_operation AS o ON o.id = letter.operation_id
    WHERE letter.id = %(letter)s AND letter.state = 'open' AND o.state = 'dead'
      AND (NOT o.effects_began OR %(after_effects)s)
    FOR UPDATE
), kept AS (
    UPDATE operations_deadletter AS letter SET replaced_payload = dead.payload
    FROM dead WHERE letter.id = dead.letter
)
UPDATE operations_operation AS o
SET payload = %(payload)s::jsonb, payload_revision = %(revision)s, resource = %(resource)s,
    validated = %(validated)s, rate_key = %(rate_key)s
FROM dead WHERE o.id = dead.id
RETURNING dead.resource AS old_resource
"""


def replay_edited(
    letter: int,
    payload: dict[str, Any],
    *,
    revision: int,
    resource: str,
    validated: str | None = None,
    rate_key: str | None = None,
    after_effects: bool = False,
    by: int | None,
    reason: str,
) -> bool:
    """Replay a dead call with another payload. The dead letter keeps the old payload.

    :param letter: primary key of the dead letter
    :param revision: the revision of the payload
    :param resource: the call's resource under the new payload
    :param rate_key: the call's rate key under the new payload
    :param after_effects: edit the call even if it has had effects
    :param by: primary key of the user who decided, or None for the command line
    :returns: False if the dead letter is not open, or the call's effects forbid the edit
    """
    with transaction.atomic():
        edited = fetch_one(
            EDIT_PAYLOAD,
            {
                "letter": letter,
                "payload": json.dumps(payload),
                "validated": validated,
                "revision": revision,
                "resource": resource,
                "rate_key": rate_key,
                "after_effects": after_effects,
            },
        )
        if edited is None:
            return False
        replayed = _reopen(letter, by, reason)
        if edited["old_resource"] != resource:
            wake_on_commit([edited["old_resource"]])
    return replayed


_INSERT_COMPENSATION = new_rows.insert(
    **new_rows.COMPENSATION, id="%(id)s", kind="%(compensation)s", parent_step=None
)
#: Discards a dead letter, and cancels its call. If effects must be undone, this inserts a
#: compensation instead, and the call stays dead until :func:`finish_discard`.
_DISCARDED = operation_errors.after_discard(
    "The operation could not be completed, and an operator has discarded it."
)
DISCARD = f"""
WITH letter AS (
    UPDATE operations_deadletter AS letter
    SET state = CASE WHEN o.effects_began AND %(compensation)s::text IS NOT NULL
            THEN 'discarding' ELSE 'discarded' END,
        decided_by_id = %(by)s, decided_at = statement_timestamp(), reason = %(reason)s
    FROM operations_operation AS o
    WHERE letter.id = %(letter)s AND letter.state = 'open'
      AND o.id = letter.operation_id AND o.state = 'dead'
    RETURNING letter.operation_id, letter.state, o.resource
), freed AS (
    UPDATE operations_operation AS o
    SET state = 'cancelled', version = version + 1, finished_at = statement_timestamp(),
        error = {_DISCARDED}
    FROM letter
    WHERE o.id = letter.operation_id AND o.state = 'dead' AND letter.state = 'discarded'
    RETURNING o.id, o.state, o.created_at
), kept_key AS (
    {KEEP_KEYS}
), compensation AS (
    {_INSERT_COMPENSATION}
    FROM letter JOIN operations_operation AS original ON original.id = letter.operation_id
    WHERE letter.state = 'discarding'
)
SELECT state, resource FROM letter
"""


def discard(
    letter: int,
    *,
    compensation: str | None,
    compensation_id: uuid.UUID,
    retention: timedelta,
    by: int | None,
    reason: str,
) -> str | None:
    """Discard a dead call. If the call has had effects, its compensation undoes them first.

    The next call that the dead call has blocked becomes due at once, or when the compensation ends.

    :param letter: primary key of the dead letter
    :param compensation: the name of the operation that undoes the effects, if there is one
    :param compensation_id: the id for the compensation's call
    :param retention: how long the idempotency key is kept from now on
    :param by: primary key of the user who decided, or None for the command line
    :returns: ``discarded``, ``discarding``, or None if the dead letter is not open
    """
    with transaction.atomic():
        discarded = fetch_one(
            DISCARD,
            {
                "letter": letter,
                "compensation": compensation,
                "id": compensation_id,
                "retention": retention,
                "by": by,
                "reason": reason,
            },
        )
        if discarded is None:
            return None
        if discarded["state"] == LetterState.DISCARDED:
            wake_on_commit([discarded["resource"]])
    return str(discarded["state"])


FINISH_DISCARD = f"""
WITH letter AS (
    UPDATE operations_deadletter SET state = 'discarded'
    WHERE operation_id = %(id)s AND state = 'discarding'
    RETURNING operation_id
), freed AS (
    UPDATE operations_operation AS o
    SET state = 'cancelled', version = version + 1, finished_at = statement_timestamp(),
        error = {_DISCARDED}
    FROM letter WHERE o.id = letter.operation_id AND o.state = 'dead'
    RETURNING o.id, o.state, o.created_at
), kept_key AS (
    {KEEP_KEYS}
)
SELECT id FROM freed
"""


def finish_discard(id: uuid.UUID, *, retention: timedelta) -> None:
    """Cancel a dead call whose compensation has undone its effects.

    This runs in the compensation's last transaction. Storing the compensation's outcome then wakes
    the next call on the resource.

    :raises ClaimLost: the call is not being discarded
    """
    if not execute(FINISH_DISCARD, {"id": id, "retention": retention}):
        raise ClaimLost(id)


#: Marks a dead letter that belongs to no call as replayed or discarded. A replay also changes its
#: ``message_id``, so that the same message can get a new dead letter if it fails again.
CLOSE_LETTER = """
UPDATE operations_deadletter
SET state = %(state)s, decided_by_id = %(by)s, decided_at = statement_timestamp(),
    reason = %(reason)s,
    message_id = CASE WHEN %(state)s = 'replayed' THEN message_id || ':' || id ELSE message_id END
WHERE id = %(letter)s AND state = 'open' AND operation_id IS NULL
"""


def close_letter(letter: int, state: LetterState, *, by: int | None, reason: str) -> bool:
    """Mark a dead letter that belongs to no call as replayed or discarded.

    :param letter: primary key of the dead letter
    :param state: ``replayed`` or ``discarded``
    :param by: primary key of the user who decided, or None for the command line
    :returns: False if the dead letter is not open, or belongs to a call
    """
    parameters = {"letter": letter, "state": state, "by": by, "reason": reason}
    return execute(CLOSE_LETTER, parameters) == 1
