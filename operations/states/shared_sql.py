"""SQL that several statements share.

A statement is written whole, and names these parts where they stand: an expression
(``AND NOT {BLOCKED_BY_DEAD}``) or a part of its WITH clause (``{KEEP_KEYS}``). A part is plain
text, and names no other part. All of them use the same two names:

``o``      the operation that the statement is about
``freed``  the part of the WITH clause that has just changed operations and returns them; each of
           them has ended its attempt, or waits no longer

``%(...)s`` is a parameter. Where a part needs several, a function below it returns them.
"""

import json
from collections.abc import Iterable, Sequence
from typing import Any

from locks.cache.invalidation_records import insert_statement, repair_delay
from operations.choices import INTERRUPTED, Outcome
from operations.states.claimed_row import ClaimedRow
from operations.states.ending_types import Failure

#: Does the worker still hold its claim? Behind ``WHERE``. The epoch alone does not tell: PostgreSQL
#: may hand it out again after a crash, see :func:`operations.states.claims.claim`.
#:
#: ``IS NOT DISTINCT FROM`` keeps the planner from the partial indexes of open operations. A worker
#: keeps its plans. One made while nothing is open would read a whole index that is large later.
CLAIM_IS_HELD = """
id = %(id)s AND state IS NOT DISTINCT FROM 'running'
AND epoch = %(epoch)s AND claimed_by = %(claimed_by)s
"""


def claim_parameters(claim: ClaimedRow) -> dict[str, Any]:
    """The parameters of ``CLAIM_IS_HELD``."""
    return {"id": claim.id, "epoch": claim.epoch, "claimed_by": claim.claimed_by}


#: The same for all items of a batch. No two claims have the same ``claimed_by``.
BATCH_IS_HELD = """
id = ANY(%(ids)s::uuid[]) AND state IS NOT DISTINCT FROM 'running' AND claimed_by = %(claimed_by)s
"""
#: The ``batch_limit`` of ``o`` after its batch has failed.
HALF_A_BATCH = "(o.batch_size + 1) / 2"


def for_a_batch(statement: str, **own: str) -> str:
    """Turn a statement about one claimed operation into one about all items of a batch.

    :param own: the parameters of which each item has its own value, with their types
    """
    for name, type in own.items():
        statement = statement.replace(f"%({name})s", f"(%({name})s::jsonb ->> id::text)::{type}")
    return statement.replace(CLAIM_IS_HELD, BATCH_IS_HELD)


def batch_parameters(claim: ClaimedRow, **own: Iterable[object]) -> dict[str, Any]:
    """The parameters of ``BATCH_IS_HELD`` and :func:`for_a_batch`.

    :param own: values in the order of the items; missing ones are NULL
    """
    ids = [str(item.id) for item in claim.items]
    by_id = {
        name: json.dumps(dict(zip(ids, values, strict=False)), default=str)
        for name, values in own.items()
    }
    return {"ids": "{" + ",".join(ids) + "}", "claimed_by": claim.claimed_by, **by_id}


#: Running, spelled so that it matches the index of all running operations.
RUNNING = "state = 'running' AND due_at IS NOT NULL"

#: The reasons for which a statement stops the COMMIT behind it, see ``database.fetch_last``.
LOST, CANCELLED = "the claim is lost", "the operation is cancelled"

#: Has the claim on the running ``o`` time left, of its own or by a heartbeat?
CLAIM_IS_ALIVE = """
(o.due_at > statement_timestamp() OR EXISTS (
    SELECT FROM operations_heartbeat AS beat
    WHERE beat.operation = o.id AND beat.claimed_by = o.claimed_by
      AND beat.expires_at > statement_timestamp()
))
"""

#: When an operation that is given back may start again. It does not wait if it is to be cancelled.
AFTER_DELAY = """
statement_timestamp() + CASE WHEN cancel_requested THEN 0 ELSE %(delay)s END * interval '1 second'
"""

#: Pending and not asleep. Spelled like this it matches only the three indexes made for it, so
#: outdated statistics cannot lead the planner to one that holds every scheduled operation.
IS_READY = "finished_at IS NULL AND state <> 'running' AND NOT asleep"
#: The order in which those start, as these indexes have it.
START_ORDER = "priority * -1, seq"
#: Ready, and its time has come. An operation with ``sent_at`` is left to its own message.
IS_DUE = """finished_at IS NULL AND state <> 'running' AND NOT asleep AND sent_at IS NULL
    AND due_at <= statement_timestamp() AND not_before <= statement_timestamp()"""

#: A Celery call that is published, spelled as in the index ``operations_in_queue``.
IS_IN_QUEUE = f"{IS_READY} AND sent_at IS NOT NULL AND kind LIKE 'celery:%%'"
#: Scheduled or suspended, or a Celery call that is not published. This is the condition of the
#: index ``operations_without_message``, and the next two are its first columns.
HAS_NO_MESSAGE = """finished_at IS NULL AND sent_at IS NULL
    AND (asleep OR starts_with(kind, 'celery:')) IS TRUE"""
DEPLOYMENT = "COALESCE(deployment, '')"
SET_ASIDE_AS = "CASE WHEN asleep THEN 'asleep' WHEN parked THEN 'parked' ELSE '' END"

#: The queue of a Celery call ``o``. Release 0.5 has it only in the payload.
QUEUE = """CASE WHEN starts_with(o.kind, 'celery:')
    THEN COALESCE(o.queue, o.payload #>> '{celery,sekali,queue}') END"""

#: Has ``o`` missed the deadline for its first start? NULL if it has none.
IS_EXPIRED = "(o.expires_at <= statement_timestamp() AND o.epoch IS NULL)"

#: All pending operations that are not asleep, read from their two indexes.
BACKLOG = f"""(
    SELECT * FROM operations_operation WHERE {IS_READY} AND sent_at IS NULL
    UNION ALL
    SELECT * FROM operations_operation WHERE {IS_READY} AND sent_at IS NOT NULL
)"""

#: What a worker does not know already of the ``o`` that it has claimed.
CLAIMED_COLUMNS = """
    o.owner_id, o.payload, o.payload_revision, o.resource, o.epoch, o.attempts, o.losses, o.bugs,
    o.effects_began, o.deferred_since, o.precondition, o.request_id, o.traceparent,
    o.sent_at AS queued_at, o.started_at, o.created_at, o.validated, o.scope, o.priority,
    o.cancel_requested, o.retry_base, o.parent_step, o.captured, o.unique_key,
    (SELECT key FROM operations_idempotencyrecord WHERE operation_id = o.id) AS idempotency_key
"""

#: What a client may see of an operation. ``wait``: the seconds until it may start.
VISIBLE_COLUMNS = (
    "o.id, o.kind, o.state, o.resource, o.result, o.error, o.attempts, "
    "extract(epoch FROM o.not_before - statement_timestamp())::float8 AS wait, "
    "o.created_at, o.started_at, o.finished_at, o.version, "
    "o.waiting, o.progress, o.cancel_requested"
)

#: Does ``o`` belong to the user who asks? The operations of the platform itself have no owner, and
#: belong to nobody. ``COALESCE`` keeps the planner from the indexes of owners: a plan made while
#: the table is empty would read the whole of one later.
IS_OWNED = "COALESCE(o.owner_id = %(owner)s, false)"

#: Does ``o`` wait for a decision of an operator? It does when its kind has ``on_dead="block"`` and
#: an earlier operation on its resource is dead. ``ORDER BY`` with ``LIMIT`` keeps the planner on
#: the index; with ``EXISTS`` it may read the whole table.
BLOCKED_BY_DEAD = """
(o.kind = ANY(%(blockable_kinds)s::text[]) AND COALESCE((
    SELECT dead.seq FROM operations_operation AS dead
    WHERE dead.resource = o.resource AND dead.resource <> '' AND dead.state = 'dead'
    ORDER BY dead.seq LIMIT 1
) < o.seq, false))
"""

#: Records the keys of the cache as invalidated, if there are any and ``freed`` has a row.
INVALIDATE = insert_statement(
    "%(invalidated)s",
    "%(repair_delay)s",
    "(SELECT FROM freed WHERE %(invalidates)s LIMIT 1) AS once",
).strip()


def invalidation_parameters(keys: Sequence[str]) -> dict[str, Any]:
    """The parameters of ``INVALIDATE``."""
    if not keys:
        return {"invalidates": False, "invalidated": None, "repair_delay": None}
    return {"invalidates": True, "invalidated": list(keys), "repair_delay": repair_delay()}


#: Writes the history: one row for each attempt in ``freed`` (id, kind, epoch, state, worker,
#: ready_at, queued_at, started_at).
INSERT_ATTEMPTS = """
    INSERT INTO operations_attempt
        (operation_id, epoch, kind, worker, queued_at, started_at, finished_at, outcome,
         category, dependency, error_type, message, details, next_delay, ready_at)
    SELECT id, epoch, kind, worker, queued_at, started_at, statement_timestamp(), %(outcome)s,
        %(category)s, %(dependency)s, %(error_type)s, %(message)s, %(details)s::jsonb,
        CASE WHEN state = 'pending' THEN %(delay)s END, ready_at
    FROM freed
"""

#: Writes the dead letter of each operation in ``freed`` (id, kind, state, attempts, started_at,
#: last_processed_at) that is dead now.
INSERT_DEAD_LETTERS = """
    INSERT INTO operations_deadletter
        (operation_id, kind, idempotency_key, attempts, first_processed_at, last_processed_at,
         category, dependency, error_type, message, traceback, signature, queue, state,
         created_at, reason, function_finished, links_sent)
    SELECT id, kind,
        COALESCE((SELECT key FROM operations_idempotencyrecord WHERE operation_id = freed.id), ''),
        attempts,
        COALESCE((SELECT min(started_at) FROM operations_attempt WHERE operation_id = freed.id),
                 started_at),
        last_processed_at, %(category)s, %(dependency)s, %(error_type)s, %(message)s,
        %(traceback)s, %(signature)s, '', 'open', statement_timestamp(), '',
        %(function_finished)s::boolean, %(links_sent)s
    FROM freed WHERE state = 'dead'
"""


def failure_parameters(failure: Failure) -> dict[str, Any]:
    """What ``INSERT_ATTEMPTS`` and ``INSERT_DEAD_LETTERS`` say about a failure."""
    return {
        "category": failure.category,
        "dependency": failure.dependency,
        "error_type": failure.error_type,
        "message": failure.message,
        "traceback": failure.traceback,
        "signature": failure.signature,
        "function_finished": failure.function_finished,
        "links_sent": failure.links_sent,
    }


def interruption_parameters(
    message: str, *, error_type: str = INTERRUPTED, delay: float = 0
) -> dict[str, Any]:
    """What ``INSERT_ATTEMPTS`` says about an attempt that was stopped, and is not counted."""
    return {
        "outcome": Outcome.REVOKED,
        "category": "",
        "dependency": "",
        "error_type": error_type,
        "message": message,
        "details": None,
        "delay": delay,
    }


#: A new key is kept for this part of its retention time longer, see ``KEEP_KEYS``.
EXTRA_RETENTION = 0.02

#: Keeps the keys of the operations in ``freed`` (id, state, created_at) that have ended for the
#: whole retention time from now on. Nearly all operations end within the extra time of their key.
#: Then nothing is written, which would cost as much as the history: the row has four indexes.
KEEP_KEYS = f"""
    UPDATE operations_idempotencyrecord AS record
    SET expires_at = statement_timestamp() + %(retention)s
    FROM freed WHERE record.operation_id = freed.id AND freed.state <> 'pending'
        AND freed.created_at < statement_timestamp() - {EXTRA_RETENTION} * %(retention)s
"""
