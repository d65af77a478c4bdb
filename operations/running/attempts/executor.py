"""Makes one attempt at a call: claim → lease → run → settle → release.

The *claim* is this worker's right to run the call, and the *lease* locks the call's resource.
Running the handler gives an *ending*, such as ``Done`` or ``Retry``. To *settle* is to store it.
"""

import logging
import os
import secrets
import time
import uuid
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from datetime import datetime
from functools import partial
from typing import Any, TypeVar

from django.core.exceptions import ImproperlyConfigured
from django.db import Error, transaction

from locks import Lease, LeaseLost, LeaseUnavailable
from locks.cache import running_calls
from locks.leases import marks
from operations import dependencies
from operations.calling.middleware import chain
from operations.definitions import Kind, invocation, registry
from operations.dependencies.calling_attempt import Responses
from operations.errors import Cancelled, ClaimLost, NotReady, Wait
from operations.formats.choices import Category
from operations.formats.stored_notes import AttemptNote
from operations.observability import logs, process_counts, redaction, traces
from operations.observability.crashpoints import crash_point
from operations.observability.metrics import UNCLAIMED
from operations.running.attempts import endings, lease_waits, repeats, soft_time_limit
from operations.running.attempts.admissions import Admissions, warn_if_unlisted
from operations.running.attempts.batch import BatchClaim, claim_for, split_or
from operations.running.attempts.claim import Claim, call_handler
from operations.running.attempts.endings import AnyEnding, DeliveryOutcome
from operations.running.attempts.heartbeat import Heartbeat
from operations.running.attempts.release import (
    lease_owner,
    log_fatal_loss,
    logging_outage,
    publish_woken,
)
from operations.running.attempts.running_job import RunningJob, look_for_old_lease
from operations.running.attempts.session import Session
from operations.running.attempts.stored_log import StoredLog
from operations.store.accepting import debounced_order
from operations.store.claiming import batches, claims, held_values, rates
from operations.store.claiming.candidates import Candidates, Early
from operations.store.claiming.claimed_row import ClaimedRow
from operations.store.claiming.claims import ClaimRequest
from operations.store.claiming.map_calls import deciding_reruns
from operations.store.database import DatabaseUnavailable, Pipelined, RowLocked, persistently
from operations.store.ended import reading
from operations.store.ending import cancellation, deferral, rescue
from operations.store.ending.ending_types import Dead, Defer, Done, Failure, Refusal, Retry, Split
from operations.store.running import steps
from operations.store.running.steps import Suspended
from operations.store.waiting import dropped_messages
from sekali.conf import conf

log = logs.get_logger(__name__)
#: Celery's states of a task that has chosen to fail, by ``Reject`` or by reporting ``FAILURE``.
_CHOSEN = "REJECTED", "IGNORED"
T = TypeVar("T")

#: Seconds to wait for a resource's lease. The previous attempt on the resource releases the lease
#: only just after its commit.
HANDOVER = 0.1


def execute(
    operation_id: uuid.UUID, kind_name: str, *, process: str, sent_at: datetime | None = None
) -> DeliveryOutcome:
    """Make one attempt at a call, if the call can be claimed.

    :param process: names this worker process in the claim, so that its death ends the claim
    :param sent_at: when the message was sent, by the clock of the database
    :raises UnknownKind: this process knows no task or operation of that name
    """
    return Executor(process, Session()).execute(operation_id, registry.get(kind_name), sent_at)


class Executor:
    """The stages of one attempt. ``operations.testing`` overrides those that need Redis."""

    #: Whether claims obey rate and concurrency limits.
    limited = True

    def __init__(self, process: str, session: Session, claimed_by: str = "") -> None:
        self.claimed_by = claimed_by or f"{process}#{secrets.token_hex(4)}"
        self.session = session
        #: The list of due calls from which this worker claimed the call, or None if the call was
        #: claimed by its id.
        self.candidates: Candidates | None = None
        self._early: Early | None = None
        self._admissions: Admissions | None = None

    def execute(self, id: uuid.UUID, kind: Kind, sent_at: datetime | None) -> DeliveryOutcome:
        """Make an attempt at the call with this id, if it can be claimed."""
        claim = self.claim(id, kind, sent_at)
        return self.park(id, kind) if claim is None else self.attempt(claim)

    def claim(
        self, which: uuid.UUID | Candidates, kind: Kind, sent_at: datetime | None
    ) -> Claim | None:
        """Claim the call with this id, or the next candidate. Return None if none can start."""
        soft_time_limit.reset()
        request = self._request(kind, sent_at)
        id, self.candidates = (None, which) if isinstance(which, Candidates) else (which, None)

        def claim() -> ClaimedRow | None:
            if isinstance(which, Candidates):
                early, self._early = self._early, None
                return which.claim(request, early)
            if kind.batch:
                return batches.claim_now(request, kind, which)
            return request.first_of([which], on_resources=bool(kind.resource))[1]

        def again() -> ClaimedRow | None:
            """Retry claiming after a database error.

            The first try may have committed and only lost its response. If so, return that claim.
            """
            only = None if kind.batch else id
            return claims.claim_made(only, kind.name, claimed_by=self.claimed_by) or claim()

        is_in_doubt = self.may_have_claimed and self._early and self._early.pipelined.rows is None
        try:
            row = patiently(again if is_in_doubt else claim, again=again)
        except RowLocked:
            return None
        return None if row is None else claim_for(row, kind, self.session)

    def claim_early(self, candidates: Candidates) -> Pipelined | None:
        """Return a claiming statement to send in the round trip of another attempt's commit.

        The caller must then call :meth:`claim`, which reads the result.
        """
        self._early = candidates.claim_early(self._request(candidates.kind, candidates.held_at))
        return self._early.pipelined if self._early else None

    @property
    def may_have_claimed(self) -> bool:
        return self._early is not None and self._early.pipelined.may_have_run

    def _request(self, kind: Kind, sent_at: datetime | None) -> ClaimRequest:
        # Flush the claim to disk unless the handler is atomic. Any other handler may call another
        # service before its first commit.
        durable = not kind.handler_in_transaction
        return ClaimRequest(kind.name, self.claimed_by, kind.fifo, durable, sent_at, self.limited)

    def park(self, id: uuid.UUID, kind: Kind) -> DeliveryOutcome:
        """Handle a message whose call could not be claimed.

        A pending call that is due waits in the table, and is sent again when it can start. Any
        other message is dropped.
        """
        try:
            if kind.unique:
                patiently(lambda: claims.note_locked([id]))
            woken = patiently(lambda: deferral.set_aside(id, kind.name))
        except RowLocked:
            woken = []  # the call stays marked as sent, so the dispatcher recovers it later
            if kind.unique:
                with suppress(RowLocked):
                    patiently(lambda: dropped_messages.note(id))
        if woken is not None:
            publish_woken(woken)
            outcome = DeliveryOutcome.BUSY
        elif patiently(lambda: reading.exists(id, kind.name)):
            outcome = DeliveryOutcome.DUPLICATE
        else:
            outcome = DeliveryOutcome.UNKNOWN
        return without_attempt(id, kind.name, outcome)

    def attempt(self, claim: Claim) -> DeliveryOutcome:
        """Run a claimed call, store its outcome, and release what the attempt holds."""
        crash_point("claim.made")
        kind, row, started, stored_log = claim.kind, claim.row, time.monotonic(), StoredLog()
        if kind.debounce:
            claim.details["debounced"] = kind.debounced_hash(row.owner_id, row.scope, row.payload)
        self._admissions = Admissions() if kind.dependencies else None
        with _hiding_values(claim), _with_ids(claim), _traced(claim) as span:
            ending: AnyEnding | None
            try:
                with stored_log.collecting():
                    with self._admissions or nullcontext():
                        ending = self.admit(claim) or self.run(claim)
                    ending = self.settle(claim, ending)
                    warn_if_unlisted(kind, ending)
                if kind.limited_by and self.limited:
                    _record_responses(claim)
            except ClaimLost:
                ending = None
                _invalidate_after_loss(claim)
            finally:
                self.release(claim)
            stored_log.store(row)
            return _report(claim, ending, span, started)

    def admit(self, claim: Claim) -> AnyEnding | None:
        """Take the lease and return None if the handler may start, or else return an ending."""
        if ending := self._obstacle(claim):
            claim.is_turned_away = True
            patiently(lambda: rates.refund(claim.row))
            return ending
        crash_point("lease.acquired")
        return None

    def _obstacle(self, claim: Claim) -> AnyEnding | None:
        if claim.row.cancel_requested:
            return Cancelled()
        # Enforce ``rerun_lost=False`` here too. The worker that lost the call may have had the code
        # of another deploy.
        if claim.row.losses and not deciding_reruns(claim.kind, claim.row.payload).reruns_lost:
            log_fatal_loss(claim.id, claim.kind.name, claim.row.request_id, rescue.NOT_RERUN)
            return Dead(rescue.NOT_RERUN)
        revision, known = claim.row.payload_revision, claim.kind.payload_revision
        try:
            if revision > known:  # newer code has stored the call, as during a deploy
                raise _later(f"The payload has revision {revision}; this worker knows {known}.")
            if claim.row.deferred_why:
                patiently(lambda: lease_waits.read_last_wait(claim))
            if keeps_key := debounced_order.applies_to(claim.kind):
                patiently(lambda: lease_waits.wait_for_older_call(claim))
            look_for_old_lease(claim)
            self.lease(claim)
            if self._admissions:
                self._admissions.ask(claim)
            has_key_to_drop = claim.row.unique_key is not None and not keeps_key
            if has_key_to_drop and not patiently(lambda: claims.drop_unique_key(claim.row)):
                delay = min(conf.SEKALI_PARK_DELAY, endings.seconds_deferred(claim) / 4 + HANDOVER)
                raise NotReady(delay, "A transaction that has enqueued it is still open.")
        except NotReady as cause:
            return split_or(endings.deferral(claim, cause, began=False), claim, cause)
        except ImproperlyConfigured as error:
            return endings.without_lease_server(error)
        return None

    def lease(self, claim: Claim) -> None:
        """Acquire the lease on the call's resource, to keep out other code that locks it.

        Other calls on the resource are already kept out by the claim.
        """
        if claim.kind.concurrency > 1:
            return
        if claim.kind.resource and not claim.resource:
            claim.resource = patiently(lambda: invocation.added_resource(claim.kind, claim.row))
        if not claim.resource:
            return
        process_counts.send_lease_counts()
        owner = lease_owner(claim.id, self.claimed_by)
        wait = 0 if claim.row.deferred_since else HANDOVER
        claim.lease = Lease(
            claim.resource, ttl=conf.SEKALI_LEASE_TTL, owner=owner, wait=wait, until_commit=False
        )
        try:
            if not claim.lease.acquire():
                why = f"Other code holds the lease on {claim.resource}."
                raise _later(why, lease_waits.for_lease(claim.resource))
        except LeaseUnavailable as error:
            why = f"The lease server does not respond: {error}"
            raise _later(why, Wait("lease_server")) from error

    def heartbeat(self, claim: Claim) -> AbstractContextManager[None]:
        return Heartbeat(claim)

    def run(self, claim: Claim) -> AnyEnding:
        """Run the handler and return its outcome, such as ``Retry`` after an exception."""
        try:
            return self.session.run(lambda: self._call_handler(claim))
        except ClaimLost:
            if not claim.lease_lost:
                raise
            return _after_lost_resource(claim)
        except Suspended as interruption:
            return interruption
        except BaseException as error:
            claim.note_raised(error)
            # A compensation must finish, so ``Cancelled`` is an ordinary error there.
            if isinstance(error, Cancelled) and not claim.kind.compensates:
                return split_or(error, claim, error)
            if self.is_fatal(error):
                raise
            ending = claim.ended or split_or(endings.ending_of(error, claim), claim, error)
            if not isinstance(error, endings.Decided):  # Celery has already logged a task's error
                _log_failure(ending, error)
            elif isinstance(ending, Dead) and AttemptNote.of(claim.details).state not in _CHOSEN:
                traces.report_if_missed(error.error)
            if isinstance(ending, Retry | Dead | Defer):
                claim.retry_step_of(error)
            return ending

    def _call_handler(self, claim: Claim) -> AnyEnding:
        kind = claim.kind
        is_retry, waited = endings.tries_of(claim) > 1, endings.seconds_waited(claim)
        with (
            self.heartbeat(claim),
            dependencies.calling(
                retry=is_retry, waited=waited, declared=kind.dependencies
            ) as caller,
            RunningJob(claim) as job,
            chain.around(claim),
        ):
            claim.caller, claim.calls = caller, caller.calls
            if self._admissions:
                caller.admissions = self._admissions.by_name
            # Time the handler's requests to other services from the moment when the call was
            # claimed, for the call's timeline.
            caller.began = claim.row.received_at
            claim.payload = claim.load_payload()
            if kind.task is None:
                job.note_rows()
            find_keys = partial(invocation.invalidated_keys, kind, claim)
            with running_calls.invalidating(find_keys) if kind.invalidates else nullcontext():
                if kind.handler_in_transaction:
                    with claim.fenced():
                        result = _invoke(claim)
                        if claim.requested_end is None:
                            claim.finish(result)
                else:
                    # Check the precondition now, since the handler's first effect may be outside
                    # any step.
                    if claim.precondition is not None:
                        with transaction.atomic():
                            claim.check_precondition()
                    result = _invoke(claim)
            if self.session.in_transaction:
                raise RuntimeError("The handler returned with a transaction still open.")
            claim.has_finished = True
            is_left_to_delete = kind.invalidates and claim.ended is None
            # Delete the cache entries of ``invalidates=`` now that the function has returned. Skip
            # that for a Celery task or a function whose outermost decorator is ``@leased``, where
            # the entries are already deleted. After a failure, ``write()`` deletes them.
            if is_left_to_delete and not (kind.task or marks.ends_with_lease(claim.function)):
                job.invalidate_early()
            if isinstance(claim, BatchClaim):
                return claim.ended or claim.done_with(result)
            # A Celery task supplies its own ``Done``, whose result has no size limit.
            if isinstance(result, Done):
                return claim.ended or result
            return claim.ended or Done(*invocation.store_result(result))

    def is_fatal(self, error: BaseException) -> bool:
        return endings.stops_process(error)

    def settle(self, claim: Claim, ending: AnyEnding) -> AnyEnding:
        """Store the attempt's outcome, unless the handler's last transaction has done so."""
        if os.getpid() != claim.pid:
            raise ClaimLost(claim.id)  # a process that the handler has forked must store nothing
        if claim.ended is not None:
            return claim.ended
        # If the response to the COMMIT is lost, the second try raises ClaimLost although the
        # attempt has ended. That is harmless: the dispatcher finds the next calls on the resource,
        # for which this worker then publishes no message.
        try:
            ending = patiently(partial(self.write, claim, ending))
        except ClaimLost:
            # Restore a claim that PostgreSQL has lost in a crash, so that the attempt counts.
            # Otherwise a call that crashes PostgreSQL would be tried for ever.
            is_restored = not isinstance(ending, Defer) and claim.restore()
            if not is_restored and (_is_lease_loss(ending) or not patiently(claim.take_back)):
                if (claim.has_finished or isinstance(ending, Done)) and not claim.kind.atomic:
                    patiently(partial(rescue.note_finished, claim.id, claim.links_sent))
                raise
            ending = self.write(claim, ending)
        crash_point("settle.committed")
        return ending

    def write(self, claim: Claim, ending: AnyEnding) -> AnyEnding:
        self.session.before_commit(type(ending).__name__)
        claim.reporter.flush()
        if type(ending) is Defer:
            ending = lease_waits.prepare_deferral(claim, ending)
        if not isinstance(ending, Done):
            claim.invalidate_unseen_commits()
        match ending:
            case Done():
                claim.complete(ending)
            case Split():
                batches.split(claim.row, ending.delay)
            case Defer():
                claim.woken = deferral.defer(claim.row, ending)
            case Suspended():
                claim.woken = steps.suspend(claim.row, ending)
                crash_point("wait.committed")
            case Cancelled():
                suspended, claim.woken = cancellation.wind_down(
                    claim.row, claim.kind, effects_began=claim.effects_began
                )
                return suspended or ending
            case _:
                claim.woken = claim.settle(ending)
        return ending

    def release(self, claim: Claim) -> None:
        """Release the lease, and pass the resource on to the calls that wait for it."""
        if lease := claim.lease:
            with logging_outage("lease_not_released"):
                lease.release()
        woken = list(claim.woken)
        if self.candidates and woken and woken[0].kind == claim.kind.name:
            self.candidates.continue_with(woken.pop(0).id, claim.resource)
        publish_woken(woken)


def _hiding_values(claim: Claim) -> AbstractContextManager[None]:
    """Return a context in which logs and errors lack the call's secret and personal arguments."""
    kind, items = claim.kind, claim.row.items

    def find() -> list[Any]:
        return [invocation.personal_values(kind, item) for item in items]

    # A task gets a copy of its arguments, so the row's can wait until a text must be redacted. An
    # operation's handler may change them.
    return redaction.hiding_found(find) if kind.task else redaction.hiding(find())


def _with_ids(claim: Claim) -> AbstractContextManager[None]:
    row = claim.row
    return logs.operation_context(
        claim.id,
        kind=claim.kind.name,
        request_id=row.request_id,
        trace_id=traces.trace_id(row.traceparent),
        idempotency_key=row.idempotency_key or "",
        resource=row.resource,
        attempt=row.attempts,
    )


def _traced(claim: Claim) -> AbstractContextManager[traces.Span | None]:
    if not traces.is_recording():
        return nullcontext()
    kind, link, fields = claim.kind, claim.row.traceparent, logs.current_fields()
    span = traces.Span("attempt", kind.name, link=link, fields=fields, queue=kind.queue)
    return traces.recorded(span)


def _invalidate_after_loss(claim: Claim) -> None:
    """Apply ``invalidates=`` again, since the handler may have committed after the rescue."""
    if os.getpid() == claim.pid:  # a process that the handler has forked leaves this to its parent
        with suppress(DatabaseUnavailable):
            claim.invalidate_unseen_commits()


def _report(
    claim: Claim, ending: AnyEnding | None, span: traces.Span | None, started: float
) -> DeliveryOutcome:
    """Log, trace and count an attempt that is over. ``ending`` is None if its claim was lost."""
    if claim.row.prior_epoch is not None and isinstance(ending, Done | Refusal):
        _warn_of_steps_not_reached(claim)
    crash_point("attempt.over")
    outcome, level, fields = endings.describe(ending)
    if span:
        span.fields["outcome"], span.error = outcome.value, str(fields.get("error_type", ""))
    fields |= {"outcome": outcome.value, "ms": round((time.monotonic() - started) * 1000, 1)}
    if claim.kind.batch:
        fields["items"] = len(claim.row.items)
    log.log(level, "attempt_finished", extra=fields)
    claim.drop_tracebacks()
    # Count lost and deferred attempts here, because they leave no row for the metrics.
    if ending is None or isinstance(ending, Defer):
        process_counts.add({(UNCLAIMED.name, claim.kind.name, outcome.value): 1})
    return outcome


def _is_lease_loss(ending: AnyEnding) -> bool:
    return isinstance(ending, Dead | Retry) and ending.failure.error_type == LeaseLost.__name__


def _after_lost_resource(claim: Claim) -> AnyEnding:
    why = f"Other code took the lease on {claim.resource}."
    if repeats.grant(claim, deferral.LOST_LEASE):
        return endings.deferral(claim, _later(why), began=True)
    error = LeaseLost(why)
    ending = endings.ending_of(endings.Decided(error) if claim.kind.task else error, claim)
    return split_or(ending, claim, error)


def _record_responses(claim: Claim) -> None:
    """Store how the dependency has responded. Inside the handler, a rollback would undo that.

    If this fails, the next call gets the same response, and stores it.
    """
    responses = claim.caller.responses if claim.caller else Responses()
    try:
        held_values.record(claim.kind, claim.row, responses)
    except (Error, DatabaseUnavailable) as error:
        log.warning("database_unavailable", extra={"reason": str(error)})


def _warn_of_steps_not_reached(claim: Claim) -> None:
    """Warn if a call has ended without one of its stored steps, whose work may have run twice."""
    with suppress(Error, DatabaseUnavailable):  # the call has ended, whatever happens here
        if names := claim.steps_not_reached():
            hint = "If the step was renamed, its work has run again under the new name."
            about = {"step": names[0], "count": len(names), "hint": hint}
            log.warning("step_not_reached", extra=about)


def _invoke(claim: Claim) -> Any:
    try:
        with (
            soft_time_limit.recorded(claim.details, claim.kind.soft_time_limit),
            soft_time_limit.enforced(),
        ):
            return call_handler(claim)
    finally:
        # Raise a suspension or cancellation again, in case a bare ``except:`` has swallowed it.
        claim.raise_interruption()


def _log_failure(ending: AnyEnding, error: BaseException) -> None:
    """Log the traceback of a bug, of an error that made the call dead, or of one after success."""
    match ending:
        case (
            Dead(failure)
            | Retry(Failure(category=Category.BUG) as failure)
            | Retry(Failure(category=Category.DEPENDENCY) as failure, is_unexpected=True)
        ):
            log.error("attempt_failed", exc_info=error, extra={"signature": failure.signature})
        case Done():  # the error came after the commit, as from an ``on_commit`` callback
            log.error("attempt_failed", exc_info=error, extra={"signature": ""})


def without_attempt(
    id: uuid.UUID, kind_name: str, outcome: DeliveryOutcome, *, is_expected: bool = False
) -> DeliveryOutcome:
    """Count and log a message that has led to no attempt.

    :param is_expected: log at DEBUG level. The message only woke this worker, and another worker
        may well have taken the call first
    """
    with logs.operation_context(id, kind=kind_name):
        level = logging.DEBUG if is_expected else logging.INFO
        log.log(level, "message_without_attempt", extra={"outcome": outcome.value})
    process_counts.add({(UNCLAIMED.name, kind_name, outcome.value): 1})
    return outcome


def _later(reason: str, wait: Wait | None = None) -> NotReady:
    error = NotReady(conf.SEKALI_PARK_DELAY, reason)
    error.deferred_for = wait
    return error


def patiently(statement: Callable[[], T], again: Callable[[], T] | None = None) -> T:
    """Run ``statement``, retrying for up to ``SEKALI_CLAIM_TTL`` while the database is down."""
    return persistently(statement, again=again, patience=conf.SEKALI_CLAIM_TTL)
