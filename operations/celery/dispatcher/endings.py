"""What the dispatcher does for tasks that have ended.

No tracer sees a task expire, be cancelled while it waits, or lose its last worker. The result
backend, the task's chord and its ``link_error`` learn of that from here.
"""

import json
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from billiard.einfo import ExceptionInfo
from celery import signals, states
from celery.app.task import Context
from celery.utils.nodenames import gethostname
from django.db import transaction
from kombu.exceptions import KombuError

from operations.celery.caller import results
from operations.celery.calls import publishing
from operations.celery.calls.message import Message
from operations.celery.tasks import declaration, running, selection
from operations.choices import State
from operations.database import Row, execute, fetch_all, fetch_one
from operations.middleware import chain
from operations.observability import logs
from sekali.celery_kinds import CELERY_PREFIX

log = logs.get_logger(__name__)

BATCH = 200

#: Spelled as in the index.
_IS_UNANNOUNCED = f"""
announced IS NULL AND kind LIKE '{CELERY_PREFIX}%%' AND state IN ('dead', 'cancelled')
"""
#: Only a worker of the project may unpickle.
_UNANNOUNCED = f"""
SELECT id FROM operations_operation
WHERE {_IS_UNANNOUNCED} AND kind = ANY(%(kinds)s::text[])
  AND (%(may_unpickle)s OR payload #> '{{celery,sekali,opaque}}' IS NULL)
ORDER BY finished_at LIMIT {BATCH}
"""  # noqa: S608
#: Nobody waits for what an earlier release has ended long ago.
_TAKE = f"""
UPDATE operations_operation AS o SET announced = true
WHERE id = (
    SELECT id FROM operations_operation WHERE id = %(id)s AND ({_IS_UNANNOUNCED}) IS TRUE
    FOR NO KEY UPDATE SKIP LOCKED
)
RETURNING id, kind, state, error, payload, attempts, captured, scope,
    ({running.LAST_NOTE.format(id="o.id")}) AS note,
    payload #> '{{celery,sekali}}' IS NULL
        AND finished_at < statement_timestamp() - interval '1 hour' AS is_forgotten,
    (SELECT outcome FROM operations_attempt
     WHERE operation_id = o.id AND epoch = o.epoch AND details -> 'celery' IS NOT NULL) AS traced
"""  # noqa: S608
_ERASE_RESULTS = """
UPDATE operations_operation SET result = NULL, returned = NULL WHERE id = ANY(ARRAY(
    SELECT id FROM operations_operation
    WHERE result_until <= statement_timestamp() AND returned IS NOT NULL
    ORDER BY result_until LIMIT 20000 FOR NO KEY UPDATE SKIP LOCKED
))
"""


def erase_old_results() -> None:
    execute(_ERASE_RESULTS, {}, indexed=True)


def announce(kinds: list[str]) -> None:
    parameters = {"kinds": kinds, "may_unpickle": bool(running.workers)}
    for found in fetch_all(_UNANNOUNCED, parameters, indexed=True):
        # The calls of ``link_error`` commit together with the mark.
        with transaction.atomic():
            row = fetch_one(_TAKE, found)
            if row and _is_news(row) and not _try_to_tell(row):
                transaction.set_rollback(True)
                return


def _is_news(row: Row) -> bool:
    if row["is_forgotten"] or "celery" not in row["payload"]:
        return False
    if row["traced"] != "dead":
        return True
    # Celery reports a rejection in the main process of its own worker.
    is_rejected = json.loads(row["note"])["state"] == states.REJECTED
    return is_rejected and not selection.is_relayed(declaration.tasks[row["kind"]])


def is_backend_up(task: Any) -> bool:
    try:
        publishing.check_backend(task.backend)
    except Exception as error:  # noqa: BLE001
        log.warning("result_backend_unavailable", extra={"reason": str(error)})
        return False
    return True


def _try_to_tell(row: Row) -> bool:
    """Return False if the result backend is down."""
    task = declaration.tasks[row["kind"]]
    if not is_backend_up(task):
        return False
    try:
        with transaction.atomic(), chain.inheriting(row["captured"], row["scope"]):
            _tell(task, row)
    except Exception:
        log.exception("ending_not_announced", extra={"operation_id": str(row["id"])})
        if running.has_backend(task):
            task.backend.get_state(str(row["id"]))  # if this raises too, the next round tries again
    return True


def _tell(task: Any, row: Row) -> None:
    note = row["note"] if row["attempts"] else None
    message = Message.stored(task, running.next_call(row["payload"], note))
    args, kwargs, headers = message.request(task.app)
    request = Context(
        {"id": str(row["id"])} | headers, args=args, kwargs=kwargs, hostname=gethostname()
    )
    stores = running.stores_errors(task, request)
    if row["state"] == State.CANCELLED:
        expires = message.time("expires", task.app)
        is_expired = bool(expires and expires < datetime.now(UTC))
        is_expired = is_expired or (row["error"] or {}).get("category") == "expired"
        reason = "expired" if is_expired else "revoked"
        task.backend.mark_as_revoked(request.id, reason, request=request, store_result=stores)
        how = {"terminated": False, "signum": None, "expired": is_expired}
        signals.task_revoked.send(task, request=request, **how)
        if selection.is_relayed(task) and task.app.conf.worker_send_task_events:
            with suppress(KombuError), task.app.events.default_dispatcher() as events:
                events.send("task-revoked", uuid=request.id, **how)
        return
    try:
        raise results.error_of(row)
    except Exception as error:  # noqa: BLE001
        task.backend.mark_as_failure(request.id, error, request=request, store_result=stores)
        call = {"task_id": request.id, "args": args, "kwargs": kwargs}
        signals.task_failure.send(
            task, exception=error, traceback=None, einfo=ExceptionInfo(), **call
        )
