"""One attempt in the project's worker. It tries the database once for each of its two ends.

``claiming`` repeats an attempt whose task has not begun. An ending that is left unstored goes to
the main process, because Celery's time limit is running; see ``handing_over``.
"""

import math
import time
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import Any

from billiard import current_process
from celery.worker import state
from django.db import connection

from operations.attempts.claim import Claim
from operations.attempts.endings import AnyEnding, DeliveryOutcome, ending_of
from operations.attempts.executor import Executor
from operations.attempts.heartbeat import Heartbeat
from operations.celery.calls import own_connection, running
from operations.celery.child import handing_over, session
from operations.celery.child.handing_over import Unstored
from operations.celery.dispatcher import dispatching
from operations.celery.tasks import selection
from operations.database import DatabaseUnavailable, RowLocked, deadline, persistently
from operations.errors import ClaimLost
from operations.kinds import Kind
from operations.states import claims, task_payloads
from operations.states.claimed_row import ClaimedRow
from operations.states.delivery import wait_for_commit
from operations.states.ending_types import Defer, Done, Retry

#: With fewer seconds until a time limit, the main process stores the ending. Even giving up on a
#: database that hangs takes a moment, and the task would then be reported as timed out.
TOO_CLOSE = 0.6
#: Seconds that a claim waits for a locked row. Sekali's own statements are done sooner, but a
#: ``revoke()`` may stay uncommitted for long.
LOCKED_ROW = 0.25
#: Seconds by which a log so far is put off where connections are scarce, since tasks need them.
LOG_DELAY_IF_SCARCE = 60


class Claimed(Exception):
    """The call is claimed and may start, but must first return to the main process.

    That process starts its time limits anew, and knows whether it was revoked while it waited.
    """


def _is_prefork() -> bool:
    return hasattr(current_process(), "index")


def _seconds_to_spare() -> float:
    return own_connection.seconds_left() - TOO_CLOSE


class _Heartbeat(Heartbeat):
    """A heartbeat that keeps no connection open where connections are scarce.

    The main process renews the claim too.
    """

    @staticmethod
    def connected() -> AbstractContextManager[None]:
        # If it borrowed the child's connection, a task that needs that would open and keep another.
        return own_connection.unshared()

    def store_log(self) -> None:
        now = time.monotonic()
        if own_connection.server.is_nearly_full and now < self.log_due_at + LOG_DELAY_IF_SCARCE:
            return
        with deadline.within(own_connection.BRIEF):
            super().store_log()

    def tend(self) -> None:
        # The settlement waits for a report of progress that is being stored.
        with deadline.within(own_connection.brief_wait([own_connection.seconds_left()])):
            super().tend()
        connection.queries_log.clear()  # it grows with DEBUG
        if own_connection.server.is_nearly_full:
            self.renewed = time.monotonic()
            connection.close()


class ProjectExecutor(Executor):
    """An executor that uses Sekali's own connection for everything but the task.

    :param limits: the time limits that Celery has just begun to count
    :param only_claims: raise :class:`Claimed` instead of running the task
    """

    def __init__(
        self, delivery: running.DeliveredMessage, limits: list[float], *, only_claims: bool
    ) -> None:
        super().__init__("", session.ProjectSession(), delivery.ticket.claimed_by)
        #: Set from the end of the task until its ending is stored.
        self.unstored: Unstored | None = None
        self._delivery, self._start, self._database = delivery, delivery.start, ExitStack()
        self._limits, self._only_claims = limits, only_claims

    def execute(self, id: Any, kind: Kind, sent_at: Any) -> DeliveryOutcome:
        now, start = time.monotonic(), self._start
        token = own_connection.time_limits.set([now + limit for limit in self._limits])
        try:
            with self._database:
                self._database.enter_context(
                    own_connection.borrowed_for_claim(start.until, is_claimed=bool(start.row))
                )
                return super().execute(id, kind, sent_at)
        finally:
            own_connection.time_limits.reset(token)

    def claim(self, which: Any, kind: Kind, sent_at: Any) -> Claim | None:
        if (row := self._start.row) is None:
            own_connection.check_for_room()
            row = persistently(partial(self._claim_row, which, kind, sent_at))
        own_connection.server.note_claim()
        return None if row is None else Claim(row, kind, self.session)

    def _claim_row(self, id: Any, kind: Kind, sent_at: Any) -> ClaimedRow | None:
        """Claim the call, or find the claim of an earlier try."""
        start, request = self._start, self._request(kind, sent_at)
        was_in_doubt, start.is_in_doubt = start.is_in_doubt, True
        claim = partial(request.first_of, [id], on_resources=bool(kind.resource))
        found, row = claim()
        if not found and was_in_doubt:
            wait_for_commit(id)
            row = claims.claim_made(id, kind.name, claimed_by=self.claimed_by) or claim()[1]
        elif not found:
            start.is_in_doubt = False
            with suppress(RowLocked):
                persistently(partial(wait_for_commit, id, LOCKED_ROW))
            start.is_in_doubt = True
            row = claim()[1]
        if row and row.prior_epoch is not None:
            start.replays = task_payloads.count_replays(id)
            start.last_note = task_payloads.last_note(id)
        return row

    def heartbeat(self, claim: Claim) -> AbstractContextManager[None]:
        return _Heartbeat(claim)

    def run(self, claim: Claim) -> AnyEnding:
        if self._only_claims or self._may_be_revoked():
            self._start.row = replace(claim.row, unique_key=None)  # ``admit()`` has dropped it
            raise Claimed
        self._database.close()
        try:
            with self._reusing_connections(), session.kept_for_middleware():
                return self._final(claim, super().run(claim))
        finally:
            # Half of the time is left for the statements of the ending.
            by = time.monotonic() + _seconds_to_spare() / 2 if self.unstored else math.inf
            self._database.enter_context(own_connection.borrowed(by=by))

    def _may_be_revoked(self) -> bool:
        """Whether the call has waited for the database, and may have been revoked meanwhile.

        In an outage only the main process learns of a revocation, so a prefork child cannot tell.
        """
        if not self._start.has_failed or self._start.row is not None:
            return False  # the main process has just checked
        request = self._delivery.request
        may_match_stamps = bool(state.revoked_stamps and request.get("stamps"))
        return _is_prefork() or request.get("id") in state.revoked or may_match_stamps

    def _reusing_connections(self) -> AbstractContextManager[None]:
        chosen = selection.applications[selection.app_of(self._delivery.task)]
        return session.reused() if _is_prefork() and chosen.reuse_connections else nullcontext()

    def _final(self, claim: Claim, ending: AnyEnding) -> AnyEnding:
        """Return the ending to store, taking into account how the task itself has ended.

        Middleware or a soft time limit may have raised since then.
        """
        if own := self._delivery.ending:
            if isinstance(own, Done):
                ending = own
            elif isinstance(ending, Retry | Defer):
                ending = ending_of(own, claim)
            self.unstored = Unstored(claim.row, ending, claim.details)
        return ending

    def is_fatal(self, error: BaseException) -> bool:
        """Whether it is no ending of the task, so that the main process must decide.

        Either the pool is ending the task, or an outage has kept the task from starting.
        """
        has_not_begun = isinstance(error, DatabaseUnavailable) and self._delivery.outcome is None
        return has_not_begun or not isinstance(error, Exception)

    def settle(self, claim: Claim, ending: AnyEnding) -> AnyEnding:
        to_spare = _seconds_to_spare()
        if self.unstored and to_spare < 0:
            raise DatabaseUnavailable("The task's time limit is too close to wait for it.")
        self._database.enter_context(own_connection.briefly(in_all=to_spare))
        try:
            ending = handing_over.settle(claim, ending)
        except ClaimLost:
            self.unstored = None
            raise
        self.unstored = None
        return ending

    def release(self, claim: Claim) -> None:
        super().release(claim)
        if claim.woken:
            dispatching.send_woken(claim.woken)
