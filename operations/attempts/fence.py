"""The right to work on one operation, and transactions that commit only under that right."""

import enum
import os
import threading
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from typing import Any, Protocol

from django.db import (
    DEFAULT_DB_ALIAS,
    IntegrityError,
    InterfaceError,
    OperationalError,
    transaction,
)

from locks import Lease
from locks.cache import invalidation_records
from locks.cache.invalidation import collecting, drop
from locks.database import database_alias
from locks.transactions import commit_hooks, run_commit_hooks
from operations.attempts import soft_time_limit, unseen_commits
from operations.attempts.progress import Reporter
from operations.attempts.release import logging_outage
from operations.attempts.session import Session
from operations.database import DatabaseUnavailable, Pipelined, persistently
from operations.database.deadline import has_expired, unless_busy
from operations.errors import ClaimLost, NotReady, Refused
from operations.kinds import Kind, Payload, invocation
from operations.middleware import chain
from operations.observability.redaction import redact, redact_key
from operations.observability.stored_text import TEXT_LIMIT, storable
from operations.states import claims, dead_letters, reading, settlement
from operations.states.claimed_row import ClaimedRow
from operations.states.ending_types import Dead, Done, Refusal, Retry
from operations.states.messages import Envelope
from sekali import deprecated
from sekali.conf import conf
from sekali.crashpoints import crash_point

#: How many invalidated cache keys the history of one attempt keeps.
MOST_KEYS = 50
#: Seconds for which a COMMIT is awaited at most, if the kind has no time limit.
LONGEST_WAIT = 3_600


class Along(enum.Enum):
    """What shares a round trip with the statement that ends an attempt."""

    NOTHING = enum.auto()
    COMMIT = enum.auto()
    COMMIT_AND_NEXT_CLAIM = enum.auto()


class StoreStep(Protocol):
    def __call__(self, *, with_commit: bool) -> None:
        """Store a step's result. ``with_commit`` sends the COMMIT in the same round trip."""


class FencedClaim:
    """The part of :class:`operations.Claim` that steps are built on."""

    def __init__(self, row: ClaimedRow, kind: Kind, session: Session | None = None) -> None:
        self.row = row
        self.kind = kind
        self.id: uuid.UUID = row.id
        self.owner_id: Any = row.owner_id
        self.scope: str = row.scope
        self.resource: str = row.resource
        #: The fencing token: greater than that of every earlier claim of any operation.
        self.epoch: int = row.epoch
        #: The number of this attempt; 1 is the first since acceptance or the last replay.
        self.attempt: int = row.attempts
        #: The validated input.
        self.payload: Payload = row.payload
        #: What the client's request relied on, for example the version it had read.
        self.precondition: dict[str, Any] | None = row.precondition
        #: Whether this operation may already have had effects, in this attempt or an earlier one.
        self.effects_began: bool = row.effects_began
        #: Set when the claim or its lease is lost. A long handler can check it to stop early;
        #: it need not, since nothing commits without the claim.
        self.lost = threading.Event()
        #: Other code has taken the lease, while this process still has the claim.
        self.lease_lost = False

        # The rest is for the executor and the heartbeat.
        self.pid = os.getpid()
        self.session = session or Session()
        self.reporter = Reporter(row, self.session)
        self.lease: Lease | None = None
        # The project's function. A handler of Sekali's that calls such a function puts it here.
        self.function: object = kind.handler
        # The leases of ``@leased`` on that function or on a step's, which end with its transaction.
        self.kept_leases: dict[str, Lease] = {}
        # The attempt ends before its handler has started.
        self.is_turned_away = False
        # The project's function has returned, and no open transaction can undo its writes.
        self.has_finished = False
        # A ``LinksSent``, if the job is a task with links.
        self.links_sent = ""
        self.requested_end: Done | Refusal | None = None
        self.ended: Done | Refusal | None = None
        self.woken: list[Envelope] = []
        self.details: dict[str, Any] = {}
        self.calls: list[dict[str, Any]] = []
        # Returns the claim of the worker's next operation, to send behind the last commit. It is
        # left out if hooks or middleware follow the commit, since that operation would wait.
        self.next_claim: Callable[[], Pipelined | None] | None = None
        self._invalidated: list[str] = []
        # The entries of ``invalidates=`` that were logged as skipped, each with the reason.
        self.skipped_entries: set[tuple[str, str]] = set()
        self._interruption: BaseException | None = None
        self.is_fenced = False

    @property
    def evicted(self) -> bool:
        """Deprecated name of ``lease_lost``."""
        deprecated.warn("Claim.evicted", "Claim.lease_lost")
        return self.lease_lost

    def fenced(self) -> AbstractContextManager[None]:
        """A transaction that commits only if this process still has the claim.

        Unlike a step, the block runs again on a retry, so it must find what it has already done.

        :raises ClaimLost: another process has the claim; the transaction is rolled back
        :raises Refused: before the first effect, if the precondition is no longer true
        """
        return self._transaction()

    def finish(self, result: Any = None) -> None:
        """End as ``done`` when the surrounding step or fenced transaction commits."""
        self._request_end(Done(*invocation.store_result(result)))

    def refuse(self, code: str, detail: str = "") -> None:
        """End as ``failed`` when the surrounding step or fenced transaction commits.

        This is for a refusal after the first effects: the same transaction must undo them all.

        :raises RuntimeError: this is a compensation, which must succeed
        """
        if self.kind.compensates:
            raise RuntimeError(f"A compensation cannot be refused: {code}")
        self._request_end(Refusal(code, storable(redact(str(detail or code), TEXT_LIMIT))))

    def check_precondition(self) -> None:
        """Check what the client's request relied on, if nothing has been done yet.

        :raises Refused: it is no longer true
        """
        if self.precondition is None or self.effects_began or self.kind.precondition is None:
            return
        if not self.kind.precondition(self):
            raise Refused("precondition_failed", "What the request relied on has changed.")

    def _request_end(self, ending: Done | Refusal) -> None:
        if not self.is_fenced:
            raise RuntimeError("Call finish() and refuse() in a step or in 'with claim.fenced():'.")
        self.requested_end = ending

    def load_payload(self) -> Any:
        # Returns what the handler receives. Each call reads the model instances in it again.
        return invocation.load(self.kind, self.row)

    def raise_interruption(self) -> None:
        if self._interruption is not None:
            raise self._interruption
        if self.session.refusal is not None:
            raise self.session.refusal

    def middleware_entered(self) -> None:
        self.session.middleware_entered()

    def _check_can_continue(self) -> None:
        self.raise_interruption()
        self.session.check_state()
        if self.session.in_transaction:
            raise RuntimeError(
                "Steps, waits and claim.fenced() cannot be used inside a transaction. "
                "Declare the operation with atomic=False, and do not nest them."
            )
        if self.ended is not None:
            raise RuntimeError("The operation has ended; nothing can follow.")
        if self.lost.is_set() or os.getpid() != self.pid:
            raise ClaimLost(self.id)

    @contextmanager
    def _transaction(self, step: str = "", checkpoint: StoreStep | None = None) -> Iterator[None]:
        """The claim is checked last, so that the operation's row is locked only for a moment.

        :param step: the name of the step, if it is one
        :param checkpoint: stores the step after the block
        """
        self._check_can_continue()
        self.reporter.flush()
        self.requested_end = None
        keys: list[str] = []
        # What is to run after the commit, from the last statement until Django begins with it.
        hooks: list[Any] = []
        longer_wait = None

        def committed() -> None:
            hooks.clear()
            if longer_wait:
                longer_wait.close()
            self._committed(self.requested_end, keys)
            # The next holder must read no stale value, and a later hook may send a job that
            # needs one of these leases.
            self.release_kept_leases()

        with soft_time_limit.postponed() as interruptible:
            try:
                with self.session.transaction(step):
                    # First, so that the handler's hooks and follow-ups read no stale value.
                    transaction.on_commit(committed)
                    self.is_fenced = True
                    try:
                        with collecting() as collected, interruptible():
                            self.check_precondition()
                            yield
                    finally:
                        self.is_fenced = False
                    # A step cannot be a dry run: ``before_fence`` refuses its rollback.
                    if not self.session.rollback_requested or checkpoint:
                        keys += {*invocation.invalidated_keys(self.kind, self), *collected.keys()}
                        raw = self.session.db.connection
                        hooks += commit_hooks(self.session.db)
                        longer_wait = self._longer_wait(step) if len(hooks) > 1 else None
                        self._fence(checkpoint, keys)
                        self._check_kept_leases()
                    elif isinstance(self.requested_end, Refusal):
                        raise Refused(self.requested_end.code, self.requested_end.detail)
            except (OperationalError, InterfaceError, DatabaseUnavailable) as error:
                # Django takes a COMMIT without a response for a rollback, and drops its hooks.
                is_in_doubt = hooks and raw and raw.closed
                matters = len(hooks) > 1 or has_expired(error)
                if not (is_in_doubt and matters and self._has_committed(step)):
                    raise
                run_commit_hooks(self.session.db, hooks.copy())
            finally:
                if longer_wait:
                    longer_wait.close()
                self.release_kept_leases()
        if self.ended is None:
            soft_time_limit.raise_if_expired()

    def _check_kept_leases(self) -> None:
        """Roll back if a lease was lost after the job's function had returned.

        A task's ``autoretry_for`` could not see ``LeaseLost`` any more, so the call waits instead.
        """
        for lease in self.kept_leases.values():
            if lease.lost:
                why = f"The lease on {lease.key} was lost before the commit."
                raise NotReady(conf.SEKALI_PARK_DELAY, why)

    def release_kept_leases(self) -> None:
        # No lease may stay renewed if a time limit interrupts the release of another.
        for lease in self.kept_leases.values():
            lease.stop_renewing()
        while self.kept_leases:
            _, lease = self.kept_leases.popitem()
            with logging_outage("lease_not_released"):
                lease.release()

    def _longer_wait(self, step: str) -> ExitStack:
        """Leave a COMMIT only the time limit, if giving up its connection would lose its hooks.

        They may need the state of the session, and a plain ``fenced()`` block stores nothing that
        would show whether it has committed.
        """
        stack = ExitStack()
        if not (self.session.is_replaceable and (step or self.requested_end)):
            stack.enter_context(unless_busy(min(self.kind.time_limit, LONGEST_WAIT)))
        return stack

    def _has_committed(self, step: str) -> bool:
        """Ask the database about a COMMIT whose response is lost. False if it cannot tell."""
        if not (step or self.requested_end):
            return False
        ask = partial(reading.has_committed, self.row, "" if self.requested_end else step)
        try:
            with self.session.reconnecting():
                return persistently(ask, patience=conf.SEKALI_CLAIM_TTL)
        except DatabaseUnavailable:
            return False

    def _fence(self, checkpoint: StoreStep | None, keys: list[str]) -> None:
        """Write the last statements of a transaction. Each of them fails if the claim is lost."""
        self.session.before_fence(is_last=self.kind.handler_in_transaction)
        self.reporter.flush()
        ending = self.requested_end
        if checkpoint and ending is None and not keys:  # an ordinary step needs nothing else
            checkpoint(with_commit=self.session.may_commit_early and not self.kept_leases)
            return
        if checkpoint:
            checkpoint(with_commit=False)
        if ending is None:
            claims.fence(self.row, _left_to_record(keys))
        elif self.kept_leases or not self.session.may_commit_early:  # leases are checked last
            self._end(ending, keys, Along.NOTHING)
        elif self._project_runs_after_commit():
            self._end(ending, keys, Along.COMMIT)
        else:
            with self.session.resetting_behind_commit():
                self._end(ending, keys, Along.COMMIT_AND_NEXT_CLAIM)

    def _project_runs_after_commit(self) -> bool:
        """The rest of a handler, its hooks and middleware need the session, and may take long."""
        is_handlers_end = self.kind.handler_in_transaction and self.session.ends_with_commit
        return not is_handlers_end or chain.surrounds_attempts()

    def complete(self, ending: Done) -> None:
        # The handler has returned outside a transaction, and its session has been reset.
        keys = invocation.invalidated_keys(self.kind, self)
        with transaction.atomic() if self.kind.compensates else nullcontext():
            is_alone = not self.session.db.in_atomic_block
            self._end(ending, keys, Along.COMMIT_AND_NEXT_CLAIM if is_alone else Along.NOTHING)
        self._committed(ending, keys)

    def _end(self, ending: Done | Refusal, keys: list[str], along: Along) -> None:
        # The compensation of a cancelled operation is its child; that of a dead one is not.
        if self.kind.compensates and self.row.parent_step is None:
            dead = uuid.UUID(self.row.payload["operation"])
            dead_letters.finish_discard(dead, retention=self.kind.key_retention)
        crash_point("handler.returned")
        next_claim = None
        if along is Along.COMMIT_AND_NEXT_CLAIM and not keys:  # the cache may be slow
            next_claim, self.next_claim = self.next_claim, None
        is_last = along is not Along.NOTHING
        self.woken = self.settle(ending, keys, is_last=is_last, next_claim=next_claim)

    def _committed(self, ending: Done | Refusal | None, keys: list[str]) -> None:
        self.effects_began, self.ended = True, ending
        if ending is None:
            crash_point("fence.committed")
        else:
            crash_point("settle.committed")
        if keys:
            self._invalidated += keys
            drop(keys)

    def invalidate_unseen_commits(self) -> None:
        # For an attempt that ends without success.
        if not self.is_turned_away:
            self._invalidated += unseen_commits.invalidate(self.kind, self)

    def settle(
        self,
        ending: Done | Refusal | Retry | Dead,
        invalidated: Sequence[str] = (),
        *,
        commit: bool = False,
        is_last: bool = False,
        next_claim: Callable[[], Pipelined | None] | None = None,
    ) -> list[Envelope]:
        if commit:
            deprecated.warn("Claim.settle(commit=True)", "transaction.atomic(), which commits")
        # They are filtered now, because the history outlasts the arguments of a task.
        keys = [redact_key(key) for key in [*self._invalidated, *invalidated][:MOST_KEYS]]
        details = {**self.details, "calls": self.calls, "invalidated": keys}
        return settlement.settle(
            self.row,
            ending,
            retention=self.kind.key_retention,
            invalidated=_left_to_record(invalidated),
            details={name: values for name, values in details.items() if values},
            is_last=is_last,
            has_steps=self.kind.task is not None and self.kind.task.has_steps,
            next_claim=next_claim,
        )

    def restore(self) -> bool:
        # PostgreSQL may have lost the claim in a crash, and given the resource to another one.
        with suppress(IntegrityError):
            if row := claims.restore(self.row):
                self.row, self.epoch = row, row.epoch
                return True
        return False


def _left_to_record(keys: Sequence[str]) -> Sequence[str]:
    """The fence records invalidations, unless the dispatcher reads them from another database."""
    if keys and database_alias() != DEFAULT_DB_ALIAS:
        invalidation_records.record(keys)
        return ()
    return keys
