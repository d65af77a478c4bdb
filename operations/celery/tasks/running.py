"""The attempt that a thread is making at a task, and how it ends.

What the tracer saw is kept in the attempt's details: the state, the exception, and the call that
``retry()`` made. So it commits with the end of the attempt, and a lost worker uses up no retry.
"""

import json
import re
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

from celery import states
from celery.backends.base import DisabledBackend
from celery.exceptions import Retry
from kombu.exceptions import EncodeError

from operations.attempts.claim import Claim
from operations.attempts.endings import Decided
from operations.celery.calls import codec, message
from operations.celery.calls.publishing import Ticket
from operations.celery.tasks.own_connection import Loan, briefly
from operations.celery.tasks.selection import options_of
from operations.database import DatabaseUnavailable, execute, fetch_one, persistently
from operations.errors import BadResult
from operations.kinds import invocation
from operations.observability import logs, tracebacks
from operations.observability.stored_text import TRACEBACK_LIMIT, text_of
from operations.states.ending_types import Done
from operations.states.shared_sql import CLAIM_IS_HELD, EXTRA_RETENTION, claim_parameters
from sekali.conf import conf

log = logs.get_logger(__name__)

LAST_NOTE = """
SELECT details ->> 'celery' AS note FROM operations_attempt
WHERE operation_id = {id} AND details -> 'celery' IS NOT NULL ORDER BY epoch DESC LIMIT 1
"""
_REPLAYS = "SELECT FROM operations_deadletter WHERE operation_id = {id} AND state = 'replayed'"
#: Of ``o``. A stopping worker also returns an operation with an epoch and without attempts.
IS_REPLAY = f"(attempts = 0 AND epoch IS NOT NULL AND EXISTS ({_REPLAYS.format(id='o.id')}))"
#: The key that Sekali gives to a follow-up, which no caller repeats.
_KEY_OF_FOLLOW_UP = re.compile(r"[0-9a-f-]{36}:[0-9a-f]{12}")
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
_MOVE = f"""
UPDATE operations_operation SET queue = %(queue)s
WHERE {CLAIM_IS_HELD} AND queue IS DISTINCT FROM %(queue)s
"""  # noqa: S608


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
    #: How the task itself has ended. Nothing that fails afterwards changes that.
    ending: Done | Decided | None = None
    #: The answer of :func:`replays`, once the database has given it.
    replays: int | None = None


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
    #: It is inside ``retry(throw=False)``.
    goes_on_after_retry: bool = False
    #: What ``retry()`` has raised because no retry was left.
    gave_up_with: BaseException | None = None
    #: Each stores a call that the task's own transaction must not roll back.
    postponed: list[Callable[[], object]] = field(default_factory=list)
    #: The ids of the tasks that it has called, and how often it has called each follow-up.
    children: list[str] = field(default_factory=list)
    follow_ups: Counter[str] = field(default_factory=Counter)
    #: Holds the changes of an atomic task on ``sekali_worker``, and of its hooks.
    savepoint: ExitStack | None = None
    #: Writes such a task's success to the result backend.
    success: Callable[[], object] | None = None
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
        custom = {"epoch": self.claim.epoch, "state": state, "meta": as_data(self.task, meta)}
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
        try:
            ending = self._full_ending(value)
        except Exception as error:
            if self.claim.session.in_transaction and not self.claim.kind.relayed:
                raise  # the task's changes roll back with its ending
            log.exception("ending_not_described", extra={"task": self.task.name})
            ending = self._minimal_ending(error)
        if delivery := delivered.get():
            delivery.ending = ending
        if isinstance(ending, Decided):
            raise ending from ending.error
        return ending

    def _full_ending(self, value: Any) -> Done | Decided:
        while self.postponed:
            self.postponed[0]()
            del self.postponed[0]
        if self._is_requeued and self.next_call is None:
            self.next_call = stored_call(self.claim)
        keeps_children = self.children and not has_backend(self.task)
        if self.state != states.SUCCESS or not self._is_done or keeps_children:
            self.claim.details["celery"] = _note(self)
        if self._is_done:
            return _done(self, value if self.state == states.SUCCESS else None)
        cause: BaseException = _cause(self) or Retry("The task called retry(throw=False).")
        if self.next_call is not None:
            return Decided(cause, retry_in=self.delay)
        throws = self.task.throws or ()
        is_expected = isinstance(cause, tuple(throws) if isinstance(throws, list | set) else throws)
        payload = _erased(self) if is_expected else None
        gave_up = type(cause) is type(self.gave_up_with)  # Celery may have copied it
        return Decided(cause, gave_up=gave_up, is_expected=is_expected, payload=payload)

    def _minimal_ending(self, problem: Exception) -> Done | Decided:
        """The task has returned or raised, so our own problem is no reason to run it again."""
        cause = self.error if isinstance(self.error, BaseException) else problem
        if self.postponed:  # a call of the task is not stored, which an operator must see
            return Decided(problem)
        if self._is_done:
            return Done(None, payload=_erased(self))
        if self.next_call is not None:
            self.claim.details["celery"] = json.dumps({"state": self.state, "next": self.next_call})
        return Decided(cause, retry_in=self.delay if self.next_call or self._is_requeued else None)

    @property
    def _is_done(self) -> bool:
        # The retry of a task that is no longer selected has gone to Celery.
        is_handed_over = self.state == states.RETRY and self.claim.kind.relayed
        has_ended_well = self.state in (states.SUCCESS, states.IGNORED) or is_handed_over
        return self.next_call is None and has_ended_well

    @property
    def _is_requeued(self) -> bool:
        """Celery cannot requeue a message that it has acknowledged."""
        is_possible = self.task.acks_late or not self.claim.kind.relayed
        return bool(self.state == states.REJECTED and self.error.requeue and is_possible)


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


def ignores_result(task: Any, request: Any) -> bool:
    of_call = request.get("ignore_result")
    return bool(task.ignore_result if of_call is None else of_call)


def stores_errors(task: Any, request: Any) -> bool:
    return bool(not ignores_result(task, request) or task.store_errors_even_if_ignored)


def next_call(payload: dict[str, Any], note: str | None) -> dict[str, Any]:
    """The call of an operation that has made an attempt: that of its last ``retry()``, if any."""
    return (note and json.loads(note).get("next")) or payload


def stored_call(claim: Claim) -> dict[str, Any]:
    return next_call(claim.payload, _last_note(claim))


def was_requeued(claim: Claim) -> bool:
    note = _last_note(claim)
    return bool(note and json.loads(note).get("state") == states.REJECTED)


def replays(claim: Claim) -> int:
    """Return how often operators have replayed the operation.

    The project's worker asks once, before the task starts, so a later outage does not matter.
    """
    if claim.row.prior_epoch is None:
        return 0
    if (delivery := delivered.get()) and delivery.replays is not None:
        return delivery.replays
    with own_connection(), _deadline():
        count = persistently(lambda: execute(_REPLAYS.format(id="%(id)s"), {"id": claim.id}))
    if delivery:
        delivery.replays = count
    return count


def _last_note(claim: Claim) -> str | None:
    if claim.attempt == 1:
        return None
    with own_connection(), _deadline():
        last = persistently(lambda: fetch_one(LAST_NOTE.format(id="%(id)s"), {"id": claim.id}))
    return last["note"] if last else None


def own_connection() -> AbstractContextManager[object]:
    return Loan() if delivered.get() else nullcontext()


def _deadline() -> AbstractContextManager[None]:
    return briefly() if delivered.get() else nullcontext()


def _cause(this: Run) -> Any:
    return (this.state == states.RETRY and this.error.exc) or this.error


def _note(this: Run) -> str:
    note: dict[str, Any] = {"state": this.state, "next": this.next_call}
    if this.children:
        note["children"] = this.children
    if (cause := _cause(this)) is not None and this.state != states.IGNORED:
        described = DisabledBackend(this.task.app).prepare_exception(cause, "json")
        error = as_data(this.task, described)
        if error is None or len(json.dumps(error)) > conf.SEKALI_RESULT_LIMIT:
            error = described | {"exc_message": [text_of(cause)[:TRACEBACK_LIMIT]]}
        note["error"] = error
        note["traceback"] = tracebacks.formatted(cause)[-TRACEBACK_LIMIT:]
    return json.dumps(note)


def _erased(this: Run) -> str | None:
    """The payload of a task that nobody will replay; None if it keeps its arguments."""
    if options_of(this.task).get("keep_arguments"):
        return None
    if not delivered.get():  # the project's worker does that under the deadline of its settlement
        with suppress(DatabaseUnavailable):
            erase_retries(this.claim)
    return json.dumps(message.erased(this.claim.payload))


def _done(this: Run, value: Any) -> Done:
    task, payload = this.task, _erased(this)
    if value is None or ignores_result(task, this.request):
        return Done(None, payload=payload)
    data = as_data(task, value)
    if data is None and not has_backend(task):
        log.warning("task_result_not_stored", extra={"task": task.name})
    try:
        result, returned = invocation.store_result(data)
    except BadResult:  # too large to show, or with NaN or NUL. Only the caller needs it.
        result, returned = None, None if has_backend(task) else json.dumps(json.dumps(data))
    return Done(result, returned, payload=payload, keep_result=_lifetime_of_result(this))


def _lifetime_of_result(this: Run) -> float | None:
    kept, key = this.task.app.conf.result_expires, this.claim.row.idempotency_key
    if not (seconds := kept.total_seconds() if isinstance(kept, timedelta) else kept):
        return None
    if key and not _KEY_OF_FOLLOW_UP.fullmatch(key):  # a repeated call would wait for it in vain
        return max(
            float(seconds), this.claim.kind.key_retention.total_seconds() * (1 + EXTRA_RETENTION)
        )
    return float(seconds)


def erase_retries(claim: Claim) -> None:
    if claim.row.prior_epoch is not None:
        parameters = claim_parameters(claim.row) | {"call": json.dumps(stored_call(claim))}
        persistently(lambda: execute(_ERASE_RETRIES, parameters))


def move_to_queue_of_retry(claim: Claim) -> None:
    """The pages and the dispatcher read a waiting call's queue from its row."""
    if call := next_call({}, claim.details.get("celery")):
        request = call["celery"]
        route = request.get("delivery_info", {}).get("routing_key", "")
        queue = request.get(message.OWN, {}).get("queue", route)
        persistently(lambda: execute(_MOVE, claim_parameters(claim.row) | {"queue": queue}))


def as_data(task: Any, value: Any) -> Any:
    """Without a result backend, Celery lets a task return anything."""
    try:
        return None if value is None else codec.encode(value, task.serializer)
    except EncodeError:
        return None


def _is_count(value: Any) -> bool:
    return isinstance(value, int | float) and 0 <= value < 2**63
