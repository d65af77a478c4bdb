"""Stores a call's steps, signals and progress, and suspends the call while its handler waits.

A suspended call is an ordinary pending row with ``asleep`` set. To *wake* a call is to make it due.
"""

import json
import uuid
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from typing import Any

from django.db import transaction

from operations.definitions import encoding
from operations.errors import Cancelled, ClaimLost
from operations.store.claiming.claimed_row import ClaimedRow
from operations.store.claiming.next_up import wake_on_commit
from operations.store.database import (
    Aborted,
    Row,
    agenda,
    execute,
    fetch_all,
    fetch_last,
    fetch_one,
    finds,
    read_committed,
)
from operations.store.shared_sql import (
    CANCELLED,
    CLAIM_IS_HELD,
    LOST,
    VISIBLE_COLUMNS,
    claim_parameters,
)
from operations.store.waiting.messages import Envelope

#: The most steps that one call may have. Each attempt after a wait or a retry reads them all.
MAX_STEPS = 10_000
#: The largest size of a step's result or a signal's value, as JSON.
MAX_BYTES = 256 * 1024
WITH_EFFECTS = frozenset({"step", "call", "children"})
#: The ``type`` of a ``Step`` row that holds a step's exception which the handler caught.
ERROR = "error"


@dataclass(frozen=True)
class Checkpoint:
    """A stored step. ``is_due`` says whether ``until`` has passed, by the database's clock."""

    id: int
    name: str
    type: str
    result: Any
    timed_out: bool
    until: datetime | None
    is_due: bool
    is_finished: bool


class Suspended(BaseException):
    """Unwinds a handler that has to wait. ``except Exception`` does not catch it.

    :param shown: more fields for ``waiting`` in the status resource
    :param poll: seconds after which to run the handler again in any case
    """

    def __init__(
        self, step: Checkpoint, shown: Row | None = None, poll: float | None = None
    ) -> None:
        super().__init__(step.name)
        self.step, self.shown, self.poll = step, shown or {}, poll


def check_name(name: object) -> None:
    if not (isinstance(name, str) and 0 < len(name) <= 200 and name.isprintable()):
        raise ValueError(f"A name needs 1 to 200 printable characters, not {name!r:.220}.")


def serialize(value: Any) -> str:
    return encoding.to_text(value, MAX_BYTES)


_COLUMNS = """
    id, name, type, result::json, timed_out, until, finished_at IS NOT NULL AS is_finished,
    COALESCE(until <= statement_timestamp(), false) AS is_due
"""

LOAD = f"SELECT {_COLUMNS} FROM operations_step WHERE operation_id = %(id)s"


def load(id: uuid.UUID) -> dict[str, Checkpoint]:
    """Return the stored steps of a call by name."""
    return {row["name"]: Checkpoint(**row) for row in fetch_all(LOAD, {"id": id})}


#: Stores a step, if the claim is still held. A finished step is progress, so it resets the call's
#: counts of retries, lost workers and bugs. After the first step there is nothing to reset, so the
#: call's row is only locked, which costs much less.
#:
#: A step that commits together with its effects (a database step, or the creation of children) can
#: be stored only once.
STORE = f"""
WITH held AS (
    SELECT id, attempts, cancel_requested FROM operations_operation
    WHERE {CLAIM_IS_HELD} FOR NO KEY UPDATE
), counts AS (
    UPDATE operations_operation
    SET effects_began = effects_began OR %(effects)s,
        retry_base = CASE WHEN %(progress)s THEN attempts - 1 ELSE retry_base END,
        losses = CASE WHEN %(progress)s THEN 0 ELSE losses END,
        bugs = CASE WHEN %(progress)s THEN 0 ELSE bugs END,
        deferred_since = CASE WHEN NOT %(progress)s THEN deferred_since END
    WHERE %(changes_row)s AND id = (SELECT id FROM held)
), stored AS (
    INSERT INTO operations_step
        (operation_id, name, type, result, timed_out, until, attempt, started_at, finished_at)
    SELECT id, %(name)s, %(type)s, %(result)s, %(timed_out)s,
        statement_timestamp() + %(seconds)s::float8 * interval '1 second', attempts,
        statement_timestamp() - %(took)s::float8 * interval '1 second',
        CASE WHEN %(finished)s THEN statement_timestamp() END
    FROM held
    ON CONFLICT (operation_id, name) DO UPDATE
    SET result = excluded.result, timed_out = excluded.timed_out, finished_at = excluded.finished_at
    WHERE excluded.type <> 'step' AND (%(finished)s OR NOT %(effects)s)
    RETURNING {_COLUMNS}, (SELECT cancel_requested FROM held)
)
SELECT stored.* FROM (SELECT) AS once LEFT JOIN stored ON true
WHERE CASE WHEN NOT %(is_last)s THEN id IS NOT NULL
    WHEN id IS NULL THEN operations_abort('{LOST}')
    WHEN cancel_requested THEN operations_abort('{CANCELLED}') ELSE true END
"""


def after_progress(claim: ClaimedRow) -> ClaimedRow:
    """Return the claim with its failure counts reset, as ``STORE`` does for a finished step.

    Return the same object if there is nothing to reset.
    """
    counts: Row = {"retry_base": claim.attempts - 1, "losses": 0, "bugs": 0, "deferred_since": None}
    is_same = all(getattr(claim, name) == value for name, value in counts.items())
    return claim if is_same else replace(claim, **counts)


def store(
    claim: ClaimedRow,
    name: str,
    type: str,
    *,
    result: str | None = None,
    finished: bool = True,
    timed_out: bool = False,
    seconds: float | None = None,
    took: float = 0,
    effects_began: bool = False,
    is_last: bool = False,
) -> tuple[Checkpoint, bool]:
    """Store a step, or the beginning of a wait of ``seconds``, if the claim is still held.

    :param took: seconds since the step began
    :param effects_began: the call's row is known to have this flag already
    :param is_last: no statement follows in this transaction, so it may commit at once
    :returns: the step, and whether the call was asked to cancel
    :raises Cancelled: with ``is_last``, the call was asked to cancel, and the transaction is
        aborted
    :raises ClaimLost: the claim is lost, and the transaction must be rolled back
    """
    parameters = {
        **claim_parameters(claim),
        "name": name,
        "type": type,
        "effects": type in WITH_EFFECTS,
        "result": result or "null",
        "finished": finished,
        "progress": finished and type != ERROR,
        "timed_out": timed_out,
        "seconds": seconds,
        "took": took,
        "is_last": is_last,
    }
    parameters["changes_row"] = (parameters["effects"] and not effects_began) or (
        parameters["progress"] and after_progress(claim) is not claim
    )
    fetch = fetch_last if is_last else partial(fetch_all, prepared=True)
    try:
        rows = fetch(STORE, parameters)
    except Aborted as reason:
        raise Cancelled() if str(reason) == CANCELLED else ClaimLost(claim.id) from None
    if not rows:
        raise ClaimLost(claim.id)
    row = rows[0]
    cancel_requested = row.pop("cancel_requested")
    return Checkpoint(**row), cancel_requested


HAS_TAKEN_EFFECT = """
SELECT FROM operations_step
WHERE operation_id = %(id)s AND name = %(name)s AND type IN ('step', 'children')
"""


def has_taken_effect(id: uuid.UUID, name: str) -> bool:
    """Whether a database step, or the creation of children, has committed."""
    return bool(execute(HAS_TAKEN_EFFECT, {"id": id, "name": name}))


FORGET = f"""
DELETE FROM operations_step WHERE name = ANY(%(names)s) AND operation_id = (
    SELECT id FROM operations_operation WHERE {CLAIM_IS_HELD} FOR NO KEY UPDATE
)
"""


def forget(claim: ClaimedRow, names: list[str]) -> None:
    """Delete stored errors, so that their steps run again."""
    execute(FORGET, {**claim_parameters(claim), "names": names})


IS_CANCELLED = f"SELECT cancel_requested FROM operations_operation WHERE {CLAIM_IS_HELD}"


def is_cancelled(claim: ClaimedRow) -> bool | None:
    """Return whether the call was asked to cancel, or None if the claim is lost."""
    row = fetch_one(IS_CANCELLED, claim_parameters(claim), prepared=True)
    return None if row is None else bool(row["cancel_requested"])


PROGRESS = f"""
UPDATE operations_operation SET progress = %(progress)s::jsonb, version = version + 1
WHERE {CLAIM_IS_HELD}
"""


def store_progress(claim: ClaimedRow, progress: Row) -> None:
    execute(PROGRESS, {**claim_parameters(claim), "progress": json.dumps(progress)})


_WAKE_AT = """LEAST(
    %(until)s::timestamptz, statement_timestamp() + %(poll)s::float8 * interval '1 second',
    '9000-01-01'
)"""

#: Puts a call to sleep, and resets its failure counts. Otherwise a few failed polls over several
#: days would add up to a dead letter.
SUSPEND = f"""
UPDATE operations_operation
SET state = 'pending', claimed_by = '', version = version + 1, sent_at = NULL, asleep = true,
    attempts = attempts - 1, retry_base = attempts - 1, losses = 0, bugs = 0,
    deferred_since = NULL, waiting = %(waiting)s::jsonb,
    not_before = {_WAKE_AT}, due_at = {_WAKE_AT}, run_after = {_WAKE_AT}
WHERE {CLAIM_IS_HELD}
RETURNING cancel_requested
"""

#: Makes waiting calls due now. ``run_after`` is set because a call's age in the backlog counts from
#: it.
_WAKE = """
UPDATE operations_operation AS o
SET not_before = statement_timestamp(), due_at = statement_timestamp(), asleep = false,
    run_after = statement_timestamp(), waiting = NULL, version = version + 1
WHERE o.id = ANY(%(ids)s::uuid[]) AND o.state IS NOT DISTINCT FROM 'pending'
  AND o.not_before > statement_timestamp()
"""

WAKE_IF_SIGNALLED = f"""{_WAKE} AND o.waiting ->> 'type' = 'signal' AND EXISTS (
    SELECT FROM operations_signal WHERE operation_id = o.id AND name = o.waiting ->> 'name'
)"""


def wake(ids: Sequence[uuid.UUID]) -> None:
    """Make pending calls due now. A call whose handler must still wait goes back to sleep."""
    if ids:
        execute(_WAKE, {"ids": list(ids)})


def suspend(claim: ClaimedRow, wait: Suspended, *, cancelling: bool = False) -> list[Envelope]:
    """Put a running call to sleep, without counting the attempt. Return messages to publish.

    :raises ClaimLost: the claim is lost
    """
    step = wait.step
    waiting = {"type": step.type, "name": step.name, "until": step.until, **wait.shown}
    parameters = {
        **claim_parameters(claim),
        "waiting": json.dumps(encoding.plain(waiting)),
        "until": step.until,
        "poll": wait.poll,
    }
    with read_committed():
        rows = fetch_all(SUSPEND, parameters, prepared=True)
        if not rows:
            raise ClaimLost(claim.id)
        # Wake the call at once if a cancellation or its signal has already come. The row is locked
        # now, so a signal either has committed, or is delivered after this commit.
        if rows[0]["cancel_requested"] and not cancelling:
            wake([claim.id])
        elif step.type == "signal":
            execute(WAKE_IF_SIGNALLED, {"ids": [claim.id]})
    return wake_on_commit([claim.resource])


#: The sender of a signal takes the weakest row lock, which only :func:`is_being_signalled` notices.
#: The lock is a separate statement, so that ``SIGNAL`` sees a timeout that has committed meanwhile.
LOCK = "SELECT FROM operations_operation WHERE id = %(id)s FOR KEY SHARE"
SIGNAL = """
INSERT INTO operations_signal (operation_id, name, value, created_at, delivered)
SELECT id, %(name)s, %(value)s, statement_timestamp(), false FROM operations_operation
WHERE id = %(id)s AND state NOT IN ('done', 'failed', 'cancelled') AND NOT EXISTS (
    SELECT FROM operations_step
    WHERE operation_id = %(id)s AND name = %(name)s AND finished_at IS NOT NULL
)
ON CONFLICT DO NOTHING
"""


def signal(id: uuid.UUID, name: str, value: Any = None) -> bool:
    """Store a signal, and wake the call if it is waiting for that signal.

    :returns: False if the call or that wait has ended, or the name was already signalled
    """
    check_name(name)
    parameters = {"id": id, "name": name, "value": serialize(value)}
    with transaction.atomic():
        execute(LOCK, parameters)
        stored = execute(SIGNAL, parameters)
        execute(WAKE_IF_SIGNALLED, {"ids": [id]})
    return bool(stored)


IS_UNLOCKED = "SELECT FROM operations_operation WHERE id = %(id)s FOR UPDATE SKIP LOCKED"


def is_being_signalled(id: uuid.UUID) -> bool:
    """Return whether a transaction that may have sent a signal to the call is still open."""
    return not execute(IS_UNLOCKED, {"id": id})


UNDELIVERED = "SELECT id, operation_id FROM operations_signal WHERE NOT delivered LIMIT 2000"
DELIVER = f"""
WITH locked AS MATERIALIZED (
    SELECT signal.id FROM ({UNDELIVERED}) AS signal CROSS JOIN LATERAL (
        SELECT FROM operations_operation
        WHERE id = signal.operation_id FOR NO KEY UPDATE SKIP LOCKED
    ) AS receiver
)
UPDATE operations_signal SET delivered = true WHERE id = ANY(ARRAY(SELECT id FROM locked))
RETURNING operation_id
"""


def deliver_signals() -> None:
    """Wake the calls that began to wait while their signal was not committed yet."""
    if finds(UNDELIVERED, {}):
        with read_committed():
            ids = [row["operation_id"] for row in fetch_all(DELIVER, {})]
            execute(WAKE_IF_SIGNALLED, {"ids": ids})


READ_SIGNAL = "SELECT value FROM operations_signal WHERE operation_id = %(id)s AND name = %(name)s"


def read_signal(id: uuid.UUID, name: str) -> str | None:
    """Return a signal's value as JSON text, or None if the signal has not come."""
    row = fetch_one(READ_SIGNAL, {"id": id, "name": name})
    return None if row is None else str(row["value"])


SKIP_WAITS = """
UPDATE operations_step SET until = statement_timestamp()
WHERE until IS NOT NULL AND (operation_id, name) IN (
    SELECT id, waiting ->> 'name' FROM operations_operation
    WHERE id = ANY(%(ids)s::uuid[]) AND waiting IS NOT NULL FOR NO KEY UPDATE
)
RETURNING operation_id
"""


def skip_waits(ids: Sequence[uuid.UUID]) -> list[uuid.UUID]:
    """End these calls' sleeps now, and expire their waits' timeouts. Return the changed ids."""
    with transaction.atomic():
        changed = [row["operation_id"] for row in fetch_all(SKIP_WAITS, {"ids": list(ids)})]
        wake(changed)
    return changed


CHILDREN = f"""
SELECT {VISIBLE_COLUMNS}, o.returned FROM operations_operation AS o
WHERE parent_step = %(step)s ORDER BY seq
"""


def children(step: Checkpoint) -> list[Row]:
    return fetch_all(CHILDREN, {"step": step.id})


#: Says whether a step has open children, and counts its dead children. The states are written as
#: subqueries, so that the planner cannot choose a partial index of open calls.
_CHILD_STATES = """
SELECT (
    SELECT true FROM operations_operation
    WHERE parent_step = step.id AND state = ANY((SELECT ARRAY['pending', 'running'])::text[])
    ORDER BY state LIMIT 1
) IS NOT NULL AS has_open, (
    SELECT count(*) FROM operations_operation
    WHERE parent_step = step.id AND state = (SELECT 'dead')
) AS dead
"""


def has_unfinished_children(step: Checkpoint, *, or_dead: bool = True) -> bool:
    (row,) = fetch_all(f"{_CHILD_STATES} FROM (SELECT %(id)s AS id) AS step", {"id": step.id})
    return bool(row["has_open"] or (or_dead and row["dead"]))


#: An SQL condition: the step still waits for child calls or a compensation. In ``CHANGED_PARENTS``,
#: a parent that is being cancelled does not wait for dead children, but does wait for a dead
#: compensation.
_AWAITS_CHILDREN = "step.finished_at IS NULL AND step.type IN ('children', 'compensation')"
_ANY_PARENT = f"SELECT FROM operations_step AS step WHERE {_AWAITS_CHILDREN} LIMIT 1"
CHANGED_PARENTS = f"""
WITH parent AS MATERIALIZED (
    {_CHILD_STATES}, o.id, o.waiting, o.cancel_requested AND step.type = 'children' AS skips_dead
    FROM operations_step AS step CROSS JOIN LATERAL (
        SELECT * FROM operations_operation WHERE id = step.operation_id LIMIT 1
    ) AS o
    WHERE {_AWAITS_CHILDREN} AND o.waiting ->> 'name' = step.name
), changed AS (
    SELECT *, NOT has_open AND (dead = 0 OR skips_dead) AS is_over FROM parent
)
SELECT o.id, is_over, dead FROM changed CROSS JOIN LATERAL (
    SELECT id FROM operations_operation WHERE id = changed.id FOR NO KEY UPDATE SKIP LOCKED
) AS o
WHERE is_over OR dead <> (waiting ->> 'dead')::int
"""

SHOW_DEAD = """
UPDATE operations_operation
SET waiting = waiting || jsonb_build_object('dead', %(dead)s), version = version + 1
WHERE id = %(id)s AND waiting ? 'dead'
"""


def wake_parents() -> None:
    """Wake the calls whose children have all ended. The dispatcher calls this in each round.

    Reading the children, instead of having each child report, needs no shared counter or lock, and
    cannot miss a child's end.
    """
    if agenda.rules_out(_ANY_PARENT, {}):
        return
    if changed := fetch_all(CHANGED_PARENTS, {}, indexed=True):
        agenda.note_work()
    wake([parent["id"] for parent in changed if parent["is_over"]])
    for parent in changed:
        if not parent["is_over"]:
            execute(SHOW_DEAD, parent)
