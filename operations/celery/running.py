"""One attempt at a task. Celery's tracer calls it, with its hooks, signals and callbacks.

What the tracer saw is kept in the attempt's details: the state, the exception, and the call that
``retry()`` made. So it commits with the end of the attempt, and a lost worker uses up no retry.
"""

import json
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import cache
from typing import Any

from celery import states
from celery.app import trace
from celery.backends.base import DisabledBackend
from celery.exceptions import Ignore, Reject, Retry
from celery.utils.nodenames import gethostname
from django.db import transaction
from kombu.exceptions import EncodeError

from operations.attempts.claim import Claim
from operations.attempts.endings import Decided
from operations.celery import codec, message
from operations.celery.message import Message
from operations.celery.own_connection import Loan
from operations.celery.publishing import Ticket
from operations.celery.selection import options_of
from operations.database import DatabaseUnavailable, execute, fetch_one, persistently
from operations.errors import BadResult, Cancelled, ClaimLost
from operations.kinds import invocation
from operations.observability import logs, tracebacks
from operations.observability.stored_text import TRACEBACK_LIMIT
from operations.states.ending_types import Done
from operations.states.shared_sql import CLAIM_IS_HELD, claim_parameters
from sekali.conf import conf

log = logs.get_logger(__name__)

LAST_NOTE = """
SELECT details ->> 'celery' AS note FROM operations_attempt
WHERE operation_id = {id} AND details -> 'celery' IS NOT NULL ORDER BY epoch DESC LIMIT 1
"""
#: Each retry has left its arguments in a note. The last call moves to the payload, which the
#: settlement erases, and which a further attempt would read if this worker died first.
_ERASE_RETRIES = f"""
WITH held AS (
    UPDATE operations_operation SET payload = payload || jsonb_set(%(call)s::jsonb, '{{celery}}',
        %(call)s::jsonb -> 'celery' || jsonb_strip_nulls(
            jsonb_build_object('sekali_returned', payload #> '{{celery,sekali_returned}}')))
    WHERE {CLAIM_IS_HELD} RETURNING id
)
UPDATE operations_attempt SET details = details - 'celery'
WHERE operation_id = (SELECT id FROM held) AND details -> 'celery' IS NOT NULL
"""  # noqa: S608
#: An atomic task has committed. If its worker dies now, the next attempt only reports that.
_KEEP_RETURNED = """
UPDATE operations_operation SET payload = jsonb_set(payload, '{celery,sekali_returned}', %(text)s)
WHERE id = %(id)s
"""


@dataclass
class Delivery:
    """A message that the project's own worker has passed to a task's tracer."""

    task: Any
    tracer: Callable[..., Any]
    ticket: Ticket
    args: Any
    kwargs: Any
    request: dict[str, Any]
    #: What the tracer has returned or raised; None if it was not called.
    outcome: Any = None


@dataclass
class Run:
    task: Any
    claim: Claim
    request: dict[str, Any]
    args: Any = ()
    state: str = states.SUCCESS
    error: Any = None
    #: Set by the first ``retry()``: the payload of the next attempt, and the seconds until then.
    next_call: dict[str, Any] | None = None
    delay: float = 0
    #: Each stores a call that the task's own transaction must not roll back.
    postponed: list[Callable[[], object]] = field(default_factory=list)
    #: The ids of the tasks that it has called, and how often it has called each follow-up.
    children: list[str] = field(default_factory=list)
    follow_ups: Counter[str] = field(default_factory=Counter)
    #: Holds the changes of an atomic task that commits together with the end of its attempt.
    savepoint: ExitStack | None = None
    #: An atomic task that commits when its function returns has not called that yet.
    awaits_function: bool = False
    is_lost: bool = False

    def report(self, state: str | None, meta: Any) -> None:
        """Show ``update_state()`` as progress."""
        known = meta if isinstance(meta, dict) else {}
        done, total = (
            next((known[name] for name in names if _is_count(known.get(name))), None)
            for names in (("current", "done"), ("total",))
        )
        if isinstance(meta, BaseException):
            meta = DisabledBackend(self.task.app).prepare_exception(meta, "json")
        custom = {"epoch": self.claim.epoch, "state": state, "meta": _as_data(self.task, meta)}
        self.claim.reporter.report((done or 0, total, str(state or "")), celery=json.dumps(custom))

    @contextmanager
    def entered(self) -> Iterator[None]:
        token = current.set(self)
        try:
            yield
        finally:
            current.reset(token)

    def ending(self, value: Any = None) -> Done:
        """Note what has happened in the attempt's details.

        :raises Decided: it failed, or asked for a retry
        """
        for store in self.postponed:
            store()
        if self.state == states.REJECTED and self.error.requeue and self.next_call is None:
            self.next_call = stored_call(self.claim)
        # The retry of a task that is no longer selected has gone to Celery.
        is_handed_over = self.state == states.RETRY and self.claim.kind.relayed
        has_ended_well = self.state in (states.SUCCESS, states.IGNORED) or is_handed_over
        is_done = self.next_call is None and has_ended_well
        keeps_children = self.children and not has_backend(self.task)
        if self.state != states.SUCCESS or not is_done or keeps_children:
            self.claim.details["celery"] = _note(self)
        if is_done:
            return _done(self, value if self.state == states.SUCCESS else None)
        cause = _cause(self) or Retry("The task called retry(throw=False).")
        if self.next_call is not None:
            raise Decided(cause, retry_in=self.delay) from cause
        is_expected = isinstance(cause, tuple(self.task.throws or ()))
        raise Decided(cause, is_expected=is_expected) from cause


current: ContextVar[Run | None] = ContextVar("durable_task", default=None)
delivered: ContextVar[Delivery | None] = ContextVar("delivered_task", default=None)
#: The applications whose own worker has its main process here.
workers: set[Any] = set()


def run_of(task_id: Any) -> Run | None:
    """The attempt that this thread is making at the task of this id."""
    this = current.get()
    return this if this and this.request["id"] == task_id else None


def is_in_worker() -> bool:
    return delivered.get() is not None or conf.SEKALI_ROLE == "worker" or bool(workers)


def has_backend(task: Any) -> bool:
    """Whether the project keeps results itself."""
    return not isinstance(task.backend, DisabledBackend)


def next_call(payload: dict[str, Any], note: str | None) -> dict[str, Any]:
    """The call of an operation that has made an attempt: that of its last ``retry()``, if any."""
    return (note and json.loads(note).get("next")) or payload


def stored_call(claim: Claim) -> dict[str, Any]:
    if claim.attempt == 1:
        return claim.payload
    with _own_connection():
        last = persistently(lambda: fetch_one(LAST_NOTE.format(id="%(id)s"), {"id": claim.id}))
    return next_call(claim.payload, last["note"] if last else None)


def _own_connection() -> AbstractContextManager[object]:
    return Loan() if delivered.get() else nullcontext()


def run(task: Any, claim: Claim) -> Done:
    """The handler of every task's kind.

    :raises Decided: it failed, or asked for a retry
    """
    delivery = delivered.get()
    task = delivery.task if delivery else task
    args, kwargs, request = _read(task, claim, delivery)
    this = Run(task, claim, request, args)
    is_atomic = options_of(task).get("atomic")
    with claim.session.without_timeouts():
        if not is_atomic:
            return this.ending(_trace(this, args, kwargs, delivery))
        if delivery or has_backend(task):
            # The backend must not show a success before its changes are visible.
            this.awaits_function = True
            return this.ending(_trace(this, args, kwargs, delivery))
        with claim.fenced():
            with ExitStack() as this.savepoint:
                this.savepoint.enter_context(transaction.atomic())
                value = _trace(this, args, kwargs, None)
            try:
                claim.requested_end = done = this.ending(value)
            except Decided as decided:
                failure = decided  # what the hooks have done must commit
            else:
                return done
        raise failure


def _read(task: Any, claim: Claim, delivery: Delivery | None) -> tuple[Any, Any, dict[str, Any]]:
    row = claim.row
    # An older message may have other arguments than the operation has now.
    is_latest = delivery and row.queued_at and row.queued_at.timestamp() == delivery.ticket.sent
    if delivery and is_latest and not claim.kind.debounce:
        args, kwargs, request = delivery.args, delivery.kwargs, delivery.request
    else:
        stored = Message.stored(task, stored_call(claim))
        stored.headers.pop("sekali_returned", None)
        if claim.attempt == 1 and row.prior_epoch is not None:
            stored.headers["expires"] = None  # an operator has replayed it
        if (expires := stored.time("expires", task.app)) and expires < datetime.now(UTC):
            raise Cancelled
        args, kwargs, request = stored.request(task.app)
        local = delivery.request if delivery else {"hostname": gethostname(), "properties": {}}
        request = {"id": str(claim.id), **local, **request}
    request.pop("sekali_returned", None)
    if row.losses:
        request["delivery_info"] = {**request["delivery_info"], "redelivered": True}
    return args, kwargs, request


def _trace(this: Run, args: Any, kwargs: Any, delivery: Delivery | None) -> Any:
    if delivery and not this.awaits_function:
        tracer = delivery.tracer
    else:
        # A worker keeps its tracers, as Celery's does. Tests patch their tasks between calls.
        tracer = (_kept_tracer if is_in_worker() else _tracer)(this.task)
    try:
        with this.entered():
            outcome = tracer(this.request["id"], args, kwargs, this.request)
    except Exception as error:  # noqa: BLE001  (from a hook, or from the handling of an error)
        outcome = this.error = error
        this.state = states.REJECTED if isinstance(error, Reject) else states.FAILURE
    else:
        if outcome.info is not None:
            this.state, this.error = outcome.info.state, outcome.info.retval
    if delivery:
        delivery.outcome = outcome
    if this.is_lost:
        raise ClaimLost(this.claim.id)
    return getattr(outcome, "retval", None)


def _tracer(task: Any) -> Any:
    if options_of(task).get("atomic") and not hasattr(task.run, "commits"):
        task.run = _committing(task, task.run)
    # Sentry replaces this function of the module.
    return trace.build_tracer(task.name, task, app=task.app, Info=_on_error)


_kept_tracer = cache(_tracer)


def _on_error(state: str, error: BaseException) -> Any:
    """The tracer calls this before the hooks and ``link_error``, whose effects must stay."""
    this = current.get()
    assert this is not None
    if this.savepoint is not None and this.error is None and state != states.IGNORED:
        transaction.set_rollback(True)
        this.savepoint.close()
    this.error = error
    return trace.TraceInfo(state, error)


def _committing(task: Any, function: Callable[..., Any]) -> Callable[..., Any]:
    """Celery closes connections around a task, so the transaction must be inside the tracer."""

    def run(*args: Any, **kwargs: Any) -> Any:
        this = current.get()
        if not (this and this.awaits_function and this.task.name == task.name):
            return function(*args, **kwargs)
        this.awaits_function = False
        try:
            return _commit_once(this, lambda: function(*args, **kwargs))
        except ClaimLost:
            this.is_lost = True
            raise Ignore from None

    vars(run).update(vars(function), __wrapped__=function, commits=True)
    return run


def _commit_once(this: Run, function: Callable[[], Any]) -> Any:
    claim = this.claim
    if text := claim.payload["celery"].get("sekali_returned"):
        if not (returned := json.loads(text)):
            raise Ignore
        return codec.decode(returned[0], this.task.serializer)
    ignored = None
    with claim.fenced():
        try:
            returned = [_as_data(this.task, value := function())]
        except Ignore as error:  # such as that of ``replace()``, which is no failure
            returned, ignored = [], error
        if this.next_call is None and not transaction.get_rollback():
            while this.postponed:
                this.postponed.pop(0)()
            execute(_KEEP_RETURNED, {"id": claim.id, "text": json.dumps(json.dumps(returned))})
    if ignored:
        raise ignored
    return value


def _cause(this: Run) -> Any:
    return (this.state == states.RETRY and this.error.exc) or this.error


def _note(this: Run) -> str:
    note: dict[str, Any] = {"state": this.state, "next": this.next_call}
    if this.children:
        note["children"] = this.children
    if (cause := _cause(this)) is not None and this.state != states.IGNORED:
        described = DisabledBackend(this.task.app).prepare_exception(cause, "json")
        error = _as_data(this.task, described)
        if error is None or len(json.dumps(error)) > conf.SEKALI_RESULT_LIMIT:
            error = described | {"exc_message": [str(cause)[:TRACEBACK_LIMIT]]}
        note["error"] = error
        note["traceback"] = tracebacks.formatted(cause)[-TRACEBACK_LIMIT:]
    return json.dumps(note)


def _done(this: Run, value: Any) -> Done:
    task, payload = this.task, None
    if not options_of(task).get("keep_arguments"):
        payload = json.dumps(message.erased(this.claim.payload))
        if this.claim.row.prior_epoch is not None:
            _erase_retries(this.claim)
    is_ignored = this.request.get("ignore_result")
    if value is None or (task.ignore_result if is_ignored is None else is_ignored):
        return Done(None, payload=payload)
    data = _as_data(task, value)
    if data is None and not has_backend(task):
        log.warning("task_result_not_stored", extra={"task": task.name})
    try:
        result, returned = invocation.store_result(data)
    except BadResult:  # too large to show, or with NaN or NUL. Only the caller needs it.
        result, returned = None, None if has_backend(task) else json.dumps(json.dumps(data))
    kept = task.app.conf.result_expires
    seconds = kept.total_seconds() if isinstance(kept, timedelta) else kept
    return Done(result, returned, payload=payload, keep_result=float(seconds) if seconds else None)


def _erase_retries(claim: Claim) -> None:
    with _own_connection(), suppress(DatabaseUnavailable):
        parameters = claim_parameters(claim.row) | {"call": json.dumps(stored_call(claim))}
        persistently(lambda: execute(_ERASE_RETRIES, parameters))


def _as_data(task: Any, value: Any) -> Any:
    """Without a result backend, Celery lets a task return anything."""
    try:
        return None if value is None else codec.encode(value, task.serializer)
    except EncodeError:
        return None


def _is_count(value: Any) -> bool:
    return isinstance(value, int | float) and 0 <= value < 2**63
