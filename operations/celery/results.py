"""An operation as Celery's ``AsyncResult``. It needs no result backend."""

import json
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any

from celery import states
from celery.app import app_or_default
from celery.backends.base import BaseBackend, DisabledBackend
from celery.exceptions import TaskRevokedError, TimeLimitExceeded, WorkerLostError
from celery.result import AsyncResult
from django.db import connection

from operations.celery import blocking, calls, codec
from operations.celery.running import LAST_NOTE
from operations.celery_kinds import CELERY_PREFIX
from operations.choices import OPEN, Category, State
from operations.database import fetch_one, persistently
from operations.errors import OperationFailed
from operations.handles import Handle
from operations.kinds import invocation

#: The newest call with this task id. Operations that a task enqueues inherit its request id.
_READ = f"""
SELECT id, state, epoch, attempts, result, returned, error, progress, finished_at,
    payload #>> '{{celery,task}}' AS task, ({LAST_NOTE.format(id="o.id")}) AS note
FROM operations_operation AS o
WHERE starts_with(kind, '{CELERY_PREFIX}') AND (id = %(id)s OR (
    request_id = %(request_id)s AND request_id <> '' AND payload #>> '{{celery,id}}' = %(task_id)s
))
ORDER BY seq DESC LIMIT 1
"""  # noqa: S608


def _find(task_id: Any) -> dict[str, Any] | None:
    text = str(task_id)
    if "\0" in text or connection.vendor != "postgresql":
        return None
    ids = {"id": calls.operation_id_of(text), "request_id": calls.request_id_of(text)}
    read = partial(fetch_one, _READ, {**ids, "task_id": text})
    return blocking.query(lambda: persistently(read))


def cancel(task_id: Any) -> bool:
    """Cancel the task's operation; return False if it has none. A running attempt goes on."""
    if task_id is None or not (row := _find(task_id)):
        return False
    blocking.query(Handle(row["id"]).cancel)
    return True


class Operations(BaseBackend):
    """Reads operations. For any other id it asks the project's result backend."""

    def __init__(self, app: Any) -> None:
        super().__init__(app, serializer="json")

    def get_task_meta(self, task_id: str, cache: bool = True) -> Any:
        if row := _find(task_id):
            return {"task_id": task_id, "children": [], **self._meta(row)}
        if isinstance(self.app.backend, DisabledBackend):
            return {"status": states.PENDING, "result": None}
        return self.app.backend.get_task_meta(task_id, cache=cache)

    def wait_for(self, task_id: str, *args: Any, **options: Any) -> Any:
        if row := _find(task_id):
            # It raises RuntimeError where the caller's transaction keeps the task from starting.
            with suppress(TimeoutError, OperationFailed):
                blocking.query(lambda: Handle(row["id"]).wait(0))
        options["interval"] = min(options.get("interval") or 0.1, 0.1)
        return super().wait_for(task_id, *args, **options)

    def forget(self, task_id: str) -> None:
        """The operation stays until it is pruned."""
        if not isinstance(self.app.backend, DisabledBackend):
            self.app.backend.forget(task_id)

    def _meta(self, row: dict[str, Any]) -> dict[str, Any]:
        task = self.app.tasks.get(row["task"])
        note = json.loads(row["note"] or "{}")
        status, data = _status(row, note, tracks_start=bool(task and task.track_started))
        serializer = task.serializer if task else "json"
        result = data if isinstance(data, BaseException) else codec.decode(data, serializer)
        traceback = None
        if status in states.EXCEPTION_STATES:
            result, traceback = self.exception_to_python(result), note.get("traceback")
        done = row["finished_at"]
        return {"status": status, "result": result, "traceback": traceback, "date_done": done}


#: It keeps no state, and reading Celery's settings for a new one would slow down every call.
_backend_of = lru_cache(maxsize=8)(Operations)


def _status(row: dict[str, Any], note: dict[str, Any], *, tracks_start: bool) -> tuple[str, Any]:
    state = row["state"]
    custom = json.loads((row["progress"] or {}).get("celery", "{}"))
    is_ignored = state == State.DONE and note.get("state") == states.IGNORED
    if state == State.RUNNING or is_ignored:
        if custom.get("state") and custom["epoch"] == row["epoch"]:
            return custom["state"], custom["meta"]
        if tracks_start:
            return states.STARTED, None
    if state in OPEN or is_ignored:
        is_retry = note.get("next") and row["attempts"]
        return (states.RETRY, note.get("error")) if is_retry else (states.PENDING, None)
    if state == State.DONE:
        return states.SUCCESS, invocation.load_result(None, row["result"], row["returned"])
    error = row["error"] or {}
    if error.get("category") == "expired":
        return states.REVOKED, TaskRevokedError("expired")
    if state == State.CANCELLED:
        return states.REVOKED, TaskRevokedError("revoked")
    if error.get("category") == Category.WORKER_LOST:
        return states.FAILURE, WorkerLostError("The worker was lost on every attempt.")
    if error.get("category") == Category.TIMEOUT and (note.get("next") or not note):
        return states.FAILURE, TimeLimitExceeded()
    return states.FAILURE, note.get("error") or OperationFailed(row["id"], state, error)


class DurableResult(AsyncResult):
    """What ``delay()`` and ``task.AsyncResult(id)`` return."""

    def __init__(
        self,
        id: str,
        backend: Any = None,  # noqa: ARG002  (copies and pickles pass it)
        task_name: str | None = None,
        app: Any = None,
        parent: Any = None,
    ) -> None:
        app = app_or_default(app)
        super().__init__(id, _backend_of(app), task_name, app, parent)

    def revoke(self, *args: Any, **options: Any) -> None:
        if not cancel(self.id):
            super().revoke(*args, **options)

    def exists(self) -> bool:
        return _find(self.id) is not None or self.state != states.PENDING

    def __reduce_args__(self) -> tuple[Any, ...]:
        return self.id, None, None, None, self.parent
