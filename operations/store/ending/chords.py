"""Counts the ended parts of Celery's chords, and stops the calls of a whole canvas.

A *part* is one call in a chord's header. The *body* is sent once all parts have succeeded.

::

    counting ──begin_sending──▶ sending ──close──▶ sent, or refused if the body cannot be called
        │                          ▲
    begin_failing                  │ begin_sending, after the failed parts were replayed
        ▼                          │
     failing ──mark_failed──▶ failed

One process at a time reserves a chord, to send its body (``sending``) or to report its failure
(``failing``). The reservation expires, in case that process dies. The calls that the process makes
have idempotency keys, so its successor repeats none of them.

All functions but :func:`add_part` are safe to repeat when their outcome is unknown.
"""

import json
import uuid
from dataclasses import dataclass
from typing import Any, Literal

from operations.store.accepting import deployments
from operations.store.database import Row, agenda, execute, fetch_all, fetch_one, finds, search
from operations.store.ended import task_results
from sekali.conf import conf

#: How many chords one statement finds, erases or deletes.
BATCH = 50
#: How many calls of a canvas one statement stops.
STOP_BATCH = 500

#: Matches the calls of a canvas, spelled so that the index ``operations_of_canvas`` is used.
IN_CANVAS = "canvas IS NOT NULL AND canvas ->> 'id' = %(canvas)s"

#: SQL conditions on a chord's row ``c``: all of its header's calls have succeeded, all have ended,
#: and its body has been sent or can't be called.
_IS_COMPLETE = "(c.succeeded = c.size + c.added) IS TRUE"
_HAS_ENDED = "(c.ended >= c.size + c.added) IS TRUE"
_IS_CLOSED = "c.state IN ('sent', 'refused')"
#: All parts of the chord have ended, but nobody has sent its body or reported its failure.
_IS_UNFINISHED = f"(NOT {_IS_CLOSED} AND {_HAS_ENDED} AND ({_IS_COMPLETE} OR c.state <> 'failed'))"
#: All parts of the chord have succeeded, so its body is about to be sent.
OWES_BODY = f"(NOT {_IS_CLOSED} AND {_IS_COMPLETE})"
#: Whether the chord's canvas has a call ``o`` that meets the condition put in for ``{}``.
_HAS_CALL = """EXISTS (
    SELECT FROM operations_operation AS o
    WHERE o.canvas IS NOT NULL AND o.canvas ->> 'id' = c.canvas AND ({}) IS TRUE OFFSET 0
)"""
_IS_PART = "o.canvas ->> 'part_of' = c.id::text"
_NEXT_REVIEW = "statement_timestamp() + interval '10 minutes'"


@dataclass(frozen=True)
class Chord:
    """What each call in a chord's header knows about the chord.

    :param task: the call's task, whose Celery application can send the chord's body
    :param size: how many calls the header has. Only the last of them knows that
    """

    id: str
    canvas: str
    task: str
    deployment: str | None = None
    size: int | None = None


@dataclass
class Part:
    """The outcome of one call in a chord's header.

    :param context: what the body inherits
    :param body: the body's serialized signature. Only the last part of the header supplies it
    """

    task_id: str
    position: int
    succeeded: bool
    result: bytes
    context: dict[str, Any] | None = None
    body: bytes | None = None
    serializer: str = "json"


#: Stores a part's outcome, and adds it to the chord's counts. After the last part, Celery has
#: ``grace`` seconds to finish the chord before the dispatcher does. There is no such wait when a
#: part succeeds after an earlier failure, because Celery will not hear of that.
_COUNT = f"""
WITH part AS (
    INSERT INTO operations_chordpart AS p (chord, position, task_id, succeeded, result)
    SELECT %(id)s::uuid, %(position)s::int, %(task_id)s, %(succeeded)s, %(result)s::bytea
    WHERE NOT EXISTS (SELECT FROM operations_chord AS c WHERE id = %(id)s::uuid AND {_IS_CLOSED})
    ON CONFLICT (chord, position, task_id) DO UPDATE
    SET succeeded = true, repaired = true, result = excluded.result, result_until = NULL
    WHERE excluded.succeeded AND NOT p.succeeded
    RETURNING succeeded, NOT repaired AS is_first
)
INSERT INTO operations_chord AS c
    (id, canvas, task, deployment, size, ended, succeeded, body, serializer, context, due_at)
SELECT %(id)s::uuid, %(canvas)s, %(task)s, %(deployment)s, %(size)s::int, is_first::int,
    succeeded::int, %(body)s::bytea, %(serializer)s, %(context)s::jsonb,
    CASE WHEN %(size)s::int = 1 THEN statement_timestamp() + make_interval(secs => %(grace)s)
         ELSE {_NEXT_REVIEW} END
FROM part
ON CONFLICT (id) DO UPDATE
SET ended = c.ended + excluded.ended, succeeded = c.succeeded + excluded.succeeded,
    size = COALESCE(c.size, excluded.size), body = COALESCE(c.body, excluded.body),
    serializer = CASE WHEN c.body IS NULL THEN excluded.serializer ELSE c.serializer END,
    context = COALESCE(excluded.context, c.context), deployment = excluded.deployment,
    due_at = CASE
        WHEN c.state IN ('counting', 'failed')
         AND c.ended + excluded.ended >= COALESCE(c.size, excluded.size) + c.added
        THEN statement_timestamp() + excluded.ended * make_interval(secs => %(grace)s)
        ELSE c.due_at END
RETURNING (SELECT is_first FROM part), {_IS_COMPLETE} AS is_complete
"""


def count_part(chord: Chord, part: Part) -> Row | None:
    """Record the outcome of one call in a chord's header (a part), counting each call once.

    A success replaces the call's earlier failure. Nothing is counted after :func:`close`.

    :returns: None if nothing has changed. Otherwise ``is_first`` says that the part has ended for
        the first time, and ``is_complete`` that all parts have now succeeded
    """
    parameters = vars(chord) | vars(part) | {"grace": float(conf.SEKALI_LOST_MESSAGE_AGE)}
    parameters["context"] = part.context and json.dumps(part.context)
    return fetch_one(_COUNT, parameters, prepared=True)


_ADD = f"""
INSERT INTO operations_chord AS c (id, canvas, task, deployment, serializer, added, due_at)
VALUES (%(id)s, %(canvas)s, %(task)s, %(deployment)s, 'json', 1, {_NEXT_REVIEW})
ON CONFLICT (id) DO UPDATE SET added = c.added + 1
"""


def add_part(chord: Chord) -> None:
    """Make the chord wait for one more part, as ``add_to_chord()`` does."""
    execute(_ADD, vars(chord))


#: Reserves a chord, and returns a row if the caller may send its body or report its failure. A row
#: is also returned if the chord is not stored. Such a chord has no durable task in its header, so
#: only Celery will finish it.
_RESERVE = """
WITH reserved AS (
    UPDATE operations_chord AS c
    SET state = {state}, due_at = statement_timestamp() + make_interval(secs => %(length)s)
    WHERE id = %(id)s AND ({condition}) RETURNING id
)
SELECT WHERE EXISTS (SELECT FROM reserved)
    OR NOT EXISTS (SELECT FROM operations_chord WHERE id = %(id)s)
"""
_HAS_EXPIRED = "state IN ('sending', 'failing') AND due_at <= statement_timestamp()"
_BEGIN_SENDING = _RESERVE.format(
    state="'sending'", condition=f"state IN ('counting', 'failed') OR {_HAS_EXPIRED}"
)
#: A second reservation marks the chord as ``failed`` at once, so there is no third try. An error
#: callback may have killed the process that tried first.
_BEGIN_FAILING = _RESERVE.format(
    state="CASE state WHEN 'counting' THEN 'failing' ELSE 'failed' END",
    condition=f"NOT {_IS_COMPLETE} AND (state = 'counting' OR {_HAS_EXPIRED})",
)


def begin_sending(id: str) -> bool:
    """Try to reserve the chord, and return whether the caller may send its body."""
    return bool(execute(_BEGIN_SENDING, {"id": id, "length": conf.SEKALI_CLAIM_TTL}))


def begin_failing(id: str) -> bool:
    """Try to reserve the chord, and return whether the caller may report its failure.

    Return False if all parts have succeeded, whatever Celery's own count says.
    """
    return bool(execute(_BEGIN_FAILING, {"id": id, "length": conf.SEKALI_CLAIM_TTL}))


#: Marks a chord as failed. The chord is still ``counting`` if Celery has reported the failure
#: during an outage, without a reservation.
_FAILED = f"""
UPDATE operations_chord AS c SET state = 'failed',
    due_at = CASE WHEN {_IS_COMPLETE} THEN statement_timestamp() ELSE {_NEXT_REVIEW} END
WHERE id = %(id)s AND state IN ('counting', 'failing')
"""


def mark_failed(id: str) -> None:
    """Record that the failure was reported. Counting continues, since parts may be replayed."""
    execute(_FAILED, {"id": id})


_CLOSE = f"""
WITH parts AS (DELETE FROM operations_chordpart WHERE chord = %(id)s)
UPDATE operations_chord SET state = %(state)s, body = NULL, context = NULL, due_at = {_NEXT_REVIEW}
WHERE id = %(id)s
"""


def close(id: str, state: Literal["sent", "refused"]) -> None:
    """Give a chord its final state, and delete its body and its parts' results.

    The chord's row stays, so that a part which runs again is not counted.
    """
    execute(_CLOSE, {"id": id, "state": state})


#: An SQL condition: the dispatcher may finish the chord, because nobody else has and no call of its
#: header is left. The worker of a running call may have finished the chord during a database
#: outage. That worker records this before it stores the call's outcome. A pending call may be an
#: added part that has outlived the rollback of its count.
_IS_ABANDONED = f"{_IS_UNFINISHED} AND NOT " + _HAS_CALL.format(
    f"o.state IN ('pending', 'running') AND {_IS_PART}"
)
_OVERDUE = f"""
SELECT id, task FROM operations_chord AS c
WHERE due_at <= statement_timestamp() AND task = ANY(%(tasks)s::text[])
  AND (%(may_unpickle)s OR serializer <> 'pickle') AND {deployments.HAS_OUR_NAME}
  AND {_IS_ABANDONED}
ORDER BY due_at LIMIT {BATCH}
"""
_READ = f"""
SELECT id, body, serializer, context, {_IS_COMPLETE} AS is_complete
FROM operations_chord AS c WHERE id = %(id)s AND {_IS_ABANDONED}
"""
_RESULTS = """
SELECT task_id, result FROM operations_chordpart WHERE chord = %(id)s AND succeeded = %(succeeded)s
ORDER BY position, task_id COLLATE "C" LIMIT %(most)s
"""
_POSTPONE = """
UPDATE operations_chord SET due_at = statement_timestamp() + make_interval(secs => %(delay)s)
WHERE id = %(id)s
"""


_DUE = "SELECT FROM operations_chord WHERE due_at <= statement_timestamp() ORDER BY due_at"


def may_be_due() -> bool:
    """Return False if this round of the dispatcher has no chord to finish or to review."""
    return not agenda.rules_out(_DUE, {})


def find_overdue(tasks: list[str], *, may_unpickle: bool) -> list[Row]:
    """Return ``id`` and ``task`` of this deployment's chords that the dispatcher must finish."""
    parameters = {"tasks": tasks, "may_unpickle": may_unpickle, **deployments.parameters()}
    return search(_OVERDUE, parameters)


def read_overdue(id: uuid.UUID | str) -> Row | None:
    """Return what is needed to finish a chord, or None if another process has been faster.

    ``parts`` has all results in order if the chord ``is_complete``, and else the first failure.
    """
    if (chord := fetch_one(_READ, {"id": id})) is None:
        return None
    most = None if chord["is_complete"] else 1
    parts = fetch_all(_RESULTS, {"id": id, "succeeded": chord["is_complete"], "most": most})
    return chord | {"parts": parts} if parts else None


def postpone(id: uuid.UUID | str) -> None:
    """Have the dispatcher try a chord again later."""
    execute(_POSTPONE, {"id": id, "delay": conf.SEKALI_CLAIM_TTL})


#: Whether the chord may still get to its body without the help of an operator.
_IS_UNDER_WAY = f"c.state = 'sending' OR {_IS_UNFINISHED} OR " + _HAS_CALL.format(
    f"o.state IN ('pending', 'running') AND (c.state <> 'failed' OR {_IS_PART})"
)
#: Erases the forgotten results of chords that are stuck. A successful part is no longer counted
#: once its result is erased, so that the body never gets incomplete results.
_ERASE = f"""
WITH halted AS (
    SELECT id FROM operations_chord AS c
    WHERE id = ANY(ARRAY({{chords}})) AND NOT ({_IS_UNDER_WAY})
    LIMIT {BATCH} FOR UPDATE SKIP LOCKED
), erased AS (
    UPDATE operations_chordpart SET result = NULL, result_until = NULL
    WHERE chord = ANY(ARRAY(SELECT id FROM halted)) AND result_until <= statement_timestamp()
    RETURNING chord, succeeded
)
UPDATE operations_chord AS c SET succeeded = c.succeeded - successes, ended = c.ended - successes
FROM (SELECT chord, count(*) FILTER (WHERE succeeded) AS successes FROM erased GROUP BY chord) AS e
WHERE c.id = e.chord
"""
_EXPIRED_PARTS = "FROM operations_chordpart WHERE result_until <= statement_timestamp()"
_ERASE_EXPIRED = _ERASE.format(chords=f"SELECT DISTINCT chord {_EXPIRED_PARTS}")
_ERASE_FORGOTTEN = _ERASE.format(chords="SELECT unnest(%(ids)s::uuid[])")
_EXPIRE = """
UPDATE operations_chordpart SET result_until = statement_timestamp()
WHERE task_id = %(task_id)s AND result IS NOT NULL RETURNING chord
"""


def erase_forgotten_results() -> int:
    """Erase what :func:`forget_result` has marked, in chords that are now stuck. Count those."""
    if not finds(f"SELECT {_EXPIRED_PARTS} LIMIT 1", {}):
        return 0
    return execute(_ERASE_EXPIRED, {}, indexed=True)


def forget_result(task_id: str) -> None:
    """Erase the result that a chord has stored for this call in its header.

    If the chord is still under way, the result is only marked as expired, since the body needs it.
    """
    if rows := fetch_all(_EXPIRE, {"task_id": task_id}):
        execute(_ERASE_FORGOTTEN, {"ids": [row["chord"] for row in rows]}, indexed=True)


#: A chord is still needed while one of its parts can run, including a dead part, which may be
#: replayed. Until the chord is closed, any such call of its canvas counts, because it may lead to a
#: part. So does a success in the canvas that has not been reported yet.
_HAS_LIVE_CALL = _HAS_CALL.format(
    f"o.state IN ('pending', 'running', 'dead') AND (NOT {_IS_CLOSED} OR {_IS_PART})"
)
_IS_NEEDED = f"""({_HAS_LIVE_CALL} OR c.canvas IN (
    SELECT canvas FROM operations_unreportedsuccess WHERE canvas IS NOT NULL
))"""
#: An SQL condition: the chord ``c`` is unfinished or its calls still need it, so it must not be
#: deleted.
IS_IN_USE = f"({_IS_UNFINISHED} OR {_IS_NEEDED})"
#: The body of the chord ``c`` may still be sent, with the results of its parts.
IS_OPEN = f"(NOT {_IS_CLOSED} AND {IS_IN_USE})"
_PRUNE = f"""
WITH due AS (
    SELECT id, {_IS_NEEDED} AS is_needed
    FROM operations_chord AS c WHERE due_at <= statement_timestamp() AND NOT {_IS_UNFINISHED}
    ORDER BY due_at LIMIT {BATCH} FOR UPDATE SKIP LOCKED
), kept AS (
    UPDATE operations_chord SET due_at = {_NEXT_REVIEW}
    WHERE id = ANY(ARRAY(SELECT id FROM due WHERE is_needed))
), parts AS (
    DELETE FROM operations_chordpart
    WHERE chord = ANY(ARRAY(SELECT id FROM due WHERE NOT is_needed))
), deleted AS (
    DELETE FROM operations_chord WHERE id = ANY(ARRAY(SELECT id FROM due WHERE NOT is_needed))
)
SELECT FROM due
"""


def prune() -> int:
    """Delete chords of which no part can run again. Return how many chords were examined."""
    return execute(_PRUNE, {}, indexed=True) if may_be_due() else 0


#: Marks a batch of a canvas's unfinished calls as stopped. The root is also looked up by its task
#: id, because it may be a plain call without ``canvas`` that has made the other calls.
_STOP = f"""
UPDATE operations_operation
SET canvas = COALESCE(canvas, jsonb_build_object('id', %(canvas)s::text)) || '{{"stopped": true}}'
WHERE id = ANY(ARRAY(
    SELECT id FROM operations_operation
    WHERE (({IN_CANVAS}) OR ({task_results.OF_TASK} AND canvas IS NULL))
      AND (finished_at IS NULL AND canvas -> 'stopped' IS NULL) IS TRUE
    LIMIT {STOP_BATCH}
))
RETURNING id
"""


def stop_canvas(canvas: str, root: Row) -> list[uuid.UUID]:
    """Mark the next unfinished calls of a canvas as ``stopped``, and return their ids.

    :param root: the parameters of ``task_results.OF_TASK`` for the canvas's id
    """
    return [row["id"] for row in fetch_all(_STOP, {"canvas": canvas, **root})]
