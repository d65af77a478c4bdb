"""The dispatcher finishes the chords that Celery has not, and deletes those that nothing needs."""

import time
from contextlib import suppress
from typing import Any

from celery.exceptions import ChordError
from kombu import serialization

from operations.celery.calls import codec, signatures
from operations.celery.canvas import tally
from operations.celery.canvas.body import Body
from operations.celery.dispatcher import endings
from operations.celery.tasks import declaration, running, selection
from operations.database import Row, execute, fetch_all, fetch_one
from operations.middleware import chain
from operations.observability import logs
from operations.states import deployments
from sekali.conf import conf

log = logs.get_logger(__name__)

BATCH = 50

_IS_UNFINISHED = f"""(
    NOT {tally.IS_CLOSED} AND {tally.HAS_ENDED} AND ({tally.IS_COMPLETE} OR c.state <> 'failed')
)"""
_DUE = f"""
SELECT id, task FROM operations_chord AS c
WHERE due_at <= statement_timestamp() AND {_IS_UNFINISHED} AND task = ANY(%(tasks)s::text[])
  AND (%(may_unpickle)s OR serializer <> 'pickle') AND {deployments.IS_OURS}
ORDER BY due_at LIMIT {BATCH}
"""  # noqa: S608
_READ = f"""
SELECT id, body, serializer, context, {tally.IS_COMPLETE} AS is_complete
FROM operations_chord AS c WHERE id = %(id)s AND {_IS_UNFINISHED}
"""  # noqa: S608
_PARTS = """
SELECT task_id, result FROM operations_chordpart WHERE chord = %(id)s AND succeeded = %(succeeded)s
ORDER BY position, task_id COLLATE "C" LIMIT %(most)s
"""
_POSTPONE = """
UPDATE operations_chord SET due_at = statement_timestamp() + make_interval(secs => %(delay)s)
WHERE id = %(id)s
"""
#: A dead call may be replayed. Any call of the canvas may lead to a part of an open chord.
_REVIEW = f"""
WITH due AS (
    SELECT id, EXISTS (
        SELECT FROM operations_operation AS o
        WHERE o.canvas IS NOT NULL AND o.canvas ->> 'id' = c.canvas
          AND (o.state IN ('pending', 'running', 'dead')) IS TRUE
          AND (NOT {tally.IS_CLOSED} OR o.canvas ->> 'part_of' = c.id::text)
        OFFSET 0
    ) AS is_needed
    FROM operations_chord AS c WHERE due_at <= statement_timestamp() AND NOT {_IS_UNFINISHED}
    ORDER BY due_at LIMIT {BATCH} FOR UPDATE SKIP LOCKED
), kept AS (
    UPDATE operations_chord SET due_at = {tally.NEXT_REVIEW}
    WHERE id = ANY(ARRAY(SELECT id FROM due WHERE is_needed))
), parts AS (
    DELETE FROM operations_chordpart
    WHERE chord = ANY(ARRAY(SELECT id FROM due WHERE NOT is_needed))
), deleted AS (
    DELETE FROM operations_chord WHERE id = ANY(ARRAY(SELECT id FROM due WHERE NOT is_needed))
)
SELECT FROM due
"""  # noqa: S608


def review() -> None:
    until = time.monotonic() + 1
    while time.monotonic() < until:
        if execute(_REVIEW, {}, indexed=True) < BATCH:
            return


def finish() -> None:
    may_unpickle = bool(running.workers)  # only a worker of the project may
    tasks = {
        task.name: task
        for task in list(declaration.tasks.values())
        if selection.is_relayed(task)
        and running.has_backend(task)
        and (may_unpickle or task.backend.serializer != "pickle")
    }
    parameters = {"tasks": list(tasks), "may_unpickle": may_unpickle, **deployments.parameters()}
    for found in fetch_all(_DUE, parameters, indexed=True) if tasks else ():
        task = tasks[found["task"]]
        if not endings.is_backend_up(task):
            return
        try:
            if chord := fetch_one(_READ, found):
                _finish(task.app, chord)
        except Exception as error:
            log.exception("chord_not_finished", extra={"task": task.name, "reason": str(error)})
            execute(_POSTPONE, found | {"delay": conf.SEKALI_CLAIM_TTL})


def _finish(app: Any, chord: Row) -> None:
    marked, context = _decode_body(app, chord), chord["context"] or {}
    is_complete = chord["is_complete"]
    wanted = {"id": chord["id"], "succeeded": is_complete, "most": None if is_complete else 1}
    parts = [
        (part["task_id"], app.backend.decode(part["result"])[0])
        for part in fetch_all(_PARTS, wanted)
    ]
    if not parts:  # another process has been faster
        return
    body = Body(app, marked, is_complete=is_complete)
    with chain.inheriting(context.get("captured"), context.get("scope", "")):
        try:
            if not is_complete:
                cause = app.backend.exception_to_python(parts[0][1])
                raise ChordError(f"Dependency {parts[0][0]} raised {cause!r}") from cause
            _send(body, signatures.mark_of(marked), parts, context.get("ids", {}))
        except ChordError as error:
            app.backend.chord_error_from_stack(body.signature, error)


def _send(body: Body, mark: Row, parts: list[tuple[str, Any]], ids: dict[str, str]) -> None:
    log.info("chord_body_overdue", extra={"task": body.signature.task})
    results = [result for _, result in parts]
    with suppress(KeyError):  # it has no layout, or a part was replaced under another id
        results = _arranged(mark["layout"], dict(parts))
    try:
        body.send(results, **ids)
    except Exception as error:
        raise ChordError(f"Callback error: {error!r}") from error


def _decode_body(app: Any, chord: Row) -> Any:
    content_type, encoding = codec.format_of(chord["serializer"])
    accept = serialization.prepare_accept_content(app.conf.accept_content)
    return serialization.loads(chord["body"], content_type, encoding, accept=accept)


def _arranged(layout: list[Any], results: dict[str, Any]) -> list[Any]:
    return [_arranged(id, results) if isinstance(id, list) else results[id] for id in layout]
