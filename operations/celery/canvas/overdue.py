"""Lets the dispatcher finish the chords that Celery has not finished, and delete unneeded ones."""

import time
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any

from celery.exceptions import ChordError
from kombu import serialization

from operations.calling.middleware import chain
from operations.celery.calls import codec, publishing, running, servers, signatures
from operations.celery.canvas.body import Body
from operations.celery.tasks import declaration
from operations.observability import logs
from operations.running.dispatch.helper_threads import with_progress
from operations.store.database import Row
from operations.store.ending import chords

log = logs.get_logger(__name__)


def review() -> None:
    """Erase forgotten results and delete chords, each for about a second at most."""
    for step in (chords.erase_forgotten_results, chords.prune):
        until = time.monotonic() + 1
        while step() == chords.BATCH and time.monotonic() < until:
            pass


def finish() -> None:
    """Send the body, or report the failure, of each chord whose parts have all ended."""
    if not chords.may_be_due():
        return
    may_unpickle = bool(running.workers)  # only a ``celery worker`` may unpickle
    tasks = {
        task.name: task
        for task in list(declaration.tasks.values())
        if running.has_backend(task) and (may_unpickle or task.backend.serializer != "pickle")
    }
    rows = chords.find_overdue(list(tasks), may_unpickle=may_unpickle) if tasks else []
    work = ((tasks[row["task"]], row) for row in rows)
    servers.run_by_app(servers.BOTH, partial(_finish_each, tasks), work)


def _finish_each(tasks: dict[str, Any], rows: list[Row]) -> None:
    for found in with_progress(rows):
        task = tasks[found["task"]]
        if not publishing.is_backend_up(task):
            return
        try:
            if chord := chords.read_overdue(found["id"]):
                _finish(task.app, chord)
        except Exception as error:
            log.exception("chord_not_finished", extra={"task": task.name, "reason": str(error)})
            chords.postpone(found["id"])


def _finish(app: Any, chord: Row) -> None:
    marked, context = _decode_body(app, chord), chord["context"] or {}
    is_complete = chord["is_complete"]
    parts = [
        (part["task_id"], part["result"] and app.backend.decode(part["result"])[0])
        for part in chord["parts"]
    ]
    body = Body(app, marked, is_complete=is_complete)
    if body.catch_up():
        return
    captured, scope = context.get("captured"), context.get("scope", "")
    try:
        if not is_complete:
            cause = app.backend.exception_to_python(parts[0][1])
            raise ChordError(f"Dependency {parts[0][0]} raised {cause!r}") from cause
        with chain.inheriting(captured, scope):
            _send(body, signatures.mark_of(marked), parts, context.get("ids", {}))
    except ChordError as error:
        call = SimpleNamespace(
            id=chord["id"], owner_id=None, resource="", scope=scope, captured=captured
        )
        with chain.around_failure(call):
            app.backend.chord_error_from_stack(body.signature, error)


def _send(body: Body, mark: Row, parts: list[tuple[str, Any]], ids: dict[str, str]) -> None:
    log.info("chord_body_overdue", extra={"task": body.signature.task})
    results = [result for _, result in parts]
    # Keep the flat list if the chord has no nested groups, or a part was replaced under another id.
    with suppress(KeyError):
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
