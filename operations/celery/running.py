"""One attempt at a task. Celery's tracer calls it, with its hooks, signals and callbacks.

What the tracer saw is kept in the attempt's details: the state, the exception, and the call that
``retry()`` made. So it commits with the end of the attempt, and a lost worker uses up no retry.
"""

import json
from contextlib import ExitStack, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache
from typing import Any

from celery import states
from celery.app.trace import TraceInfo, build_tracer
from celery.backends.base import DisabledBackend
from celery.exceptions import Retry
from celery.utils.nodenames import gethostname
from django.db import transaction
from kombu.exceptions import EncodeError

from operations.attempts.claim import Claim
from operations.attempts.endings import Decided
from operations.celery import codec
from operations.database import fetch_one, persistently
from operations.errors import BadPayload, BadResult
from operations.kinds import invocation
from operations.observability import logs, tracebacks
from operations.observability.redaction import redact
from operations.observability.stored_text import TRACEBACK_LIMIT
from sekali.conf import conf

log = logs.get_logger(__name__)

LAST_NOTE = """
SELECT details ->> 'celery' AS note FROM operations_attempt
WHERE operation_id = {id} AND details -> 'celery' IS NOT NULL ORDER BY epoch DESC LIMIT 1
"""


@dataclass
class Run:
    task: Any
    claim: Claim
    request: dict[str, Any]
    state: str = states.SUCCESS
    error: Any = None
    #: Set by ``retry()``: the payload of the next attempt, and the seconds until then.
    next_call: dict[str, Any] | None = None
    delay: float = 0
    #: Holds the changes of an atomic task.
    savepoint: ExitStack | None = None

    def report(self, state: str | None, meta: Any) -> None:
        """Show ``update_state()`` as progress."""
        known = meta if isinstance(meta, dict) else {}
        done, total = (
            next((known[name] for name in names if _is_count(known.get(name))), None)
            for names in (("current", "done"), ("total",))
        )
        if isinstance(meta, BaseException):
            meta = DisabledBackend(self.task.app).prepare_exception(meta, "json")
        custom = {"epoch": self.claim.epoch, "state": state, "meta": _storable(self.task, meta)}
        self.claim.reporter.report((done or 0, total, str(state or "")), celery=json.dumps(custom))


current: ContextVar[Run | None] = ContextVar("durable_task", default=None)


def run(task: Any, claim: Claim, call: dict[str, Any], *, atomic: bool) -> Any:
    """Return the task's result as JSON data.

    :raises Decided: it failed, or asked for a retry
    """
    if claim.attempt > 1:
        query = LAST_NOTE.format(id="%(id)s")
        last = persistently(lambda: fetch_one(query, {"id": claim.id}))
        call = (last and json.loads(last["note"]).get("next")) or call
    members = {name: codec.unpacked(member) for name, member in call.items()}
    message = codec.decode(members, task.serializer)
    if not all(map(isinstance, map(message.get, ("args", "kwargs", "celery")), (list, dict, dict))):
        raise BadPayload("args must be a list, and kwargs and celery must be objects.")
    request = {"id": str(claim.id), **message["celery"], "hostname": gethostname()}
    this = Run(task, claim, request)
    with claim.session.without_timeouts(), claim.fenced() if atomic else nullcontext():
        value = _trace(this, message["args"], message["kwargs"], atomic=atomic)
        if this.state == states.REJECTED and this.error.requeue:
            this.next_call = call
        is_done = this.next_call is None and this.state in (states.SUCCESS, states.IGNORED)
        result = _storable(task, value) if this.state == states.SUCCESS else None
        if this.state != states.SUCCESS or not is_done:
            claim.details["celery"] = _note(this)
        if is_done and atomic:
            claim.finish(result)
    if is_done:
        return result
    cause = _cause(this) or Retry("The task called retry(throw=False).")
    if this.next_call is not None:
        raise Decided(cause, retry_in=this.delay) from cause
    raise Decided(cause, is_expected=isinstance(cause, tuple(task.throws or ()))) from cause


def _trace(this: Run, args: Any, kwargs: Any, *, atomic: bool) -> Any:
    # A worker keeps its tracers, as Celery's does. Tests patch their tasks between calls.
    trace = (_kept_tracer if conf.SEKALI_ROLE == "worker" else _tracer)(this.task)
    token = current.set(this)
    try:
        with ExitStack() as savepoint:
            if atomic:
                this.savepoint = savepoint
                savepoint.enter_context(transaction.atomic())
            return trace(this.request["id"], args, kwargs, this.request).retval
    except Exception as error:
        # From a hook, or from the tracer's own handling of an error. Celery would not retry.
        raise Decided(error) from error
    finally:
        current.reset(token)


def _tracer(task: Any) -> Any:
    return build_tracer(task.name, task, app=task.app, Info=_on_error)


_kept_tracer = cache(_tracer)


def _on_error(state: str, error: BaseException) -> Any:
    """The tracer calls this before the hooks and ``link_error``, whose effects must stay."""
    this = current.get()
    assert this is not None
    if this.savepoint is not None and this.error is None and state != states.IGNORED:
        transaction.set_rollback(True)
        this.savepoint.close()
    this.state, this.error = state, error
    return TraceInfo(state, error)


def _cause(this: Run) -> Any:
    return (this.state == states.RETRY and this.error.exc) or this.error


def _note(this: Run) -> str:
    note = {"state": this.state, "next": this.next_call}
    if (cause := _cause(this)) is not None and this.state != states.IGNORED:
        described = DisabledBackend(this.task.app).prepare_exception(cause, "json")
        if (error := _storable(this.task, described)) is None:
            error = described | {"exc_message": [str(cause)[:TRACEBACK_LIMIT]]}
        note["error"] = error
        note["traceback"] = redact(tracebacks.formatted(cause))[-TRACEBACK_LIMIT:]
    return json.dumps(note)


def _storable(task: Any, value: Any) -> Any:
    """Without a result backend, Celery lets a task return anything."""
    if value is None:
        return None
    try:
        data = codec.encode(value, task.serializer)
        invocation.store_result(data)
    except (EncodeError, BadResult) as error:
        if not task.ignore_result:
            log.warning("task_result_not_stored", extra={"task": task.name, "reason": str(error)})
        return None
    return data


def _is_count(value: Any) -> bool:
    return isinstance(value, int | float) and 0 <= value < 2**63
