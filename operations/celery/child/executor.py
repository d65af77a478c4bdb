"""One attempt in the project's worker. It tries the database once for each of its two ends.

A task's slot must not wait for the database: other tasks may not need it, and Celery's time limit
runs meanwhile. What is left undone goes to the main process; see ``handing_over``.
"""

import math
import time
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import Any

from billiard import current_process
from django.db import connection

from operations.attempts.claim import Claim
from operations.attempts.endings import AnyEnding, DeliveryOutcome, ending_of
from operations.attempts.executor import Executor
from operations.attempts.heartbeat import Heartbeat
from operations.celery.child import handing_over, session
from operations.celery.child.handing_over import Unstored
from operations.celery.dispatcher import dispatching
from operations.celery.tasks import declaration, own_connection, running, selection
from operations.database import DatabaseUnavailable
from operations.errors import ClaimLost
from operations.kinds import Kind
from operations.states.ending_types import Defer, Done, Retry

#: With fewer seconds until a time limit, the main process stores the ending. Even giving up on a
#: database that hangs takes a moment, and the task would then be reported as timed out.
TOO_CLOSE = 0.6
#: A claim that fails keeps its slot for at least so many seconds.
FAILED_CLAIM = 0.25


def _seconds_to_spare() -> float:
    return own_connection.seconds_left() - TOO_CLOSE


class _Heartbeat(Heartbeat):
    """A heartbeat that keeps no connection open where connections are scarce.

    The main process renews the claim too.
    """

    def tend(self) -> None:
        # The settlement waits for a report of progress that is being stored.
        seconds = own_connection.brief_wait([own_connection.seconds_left()])
        with own_connection.borrowed(seconds, by=math.inf):
            super().tend()
        if own_connection.server.is_nearly_full:
            self.renewed = time.monotonic()
            connection.close()


class ProjectExecutor(Executor):
    """An executor that uses Sekali's own connection for everything but the task."""

    def __init__(self, delivery: running.DeliveredMessage) -> None:
        super().__init__("", session.ProjectSession(), delivery.ticket.claimed_by)
        #: Set from the end of the task until its ending is stored.
        self.unstored: Unstored | None = None
        #: While this is False, it has sent no claim that would have to be given back.
        self.had_connection = False
        self._delivery, self._database = delivery, ExitStack()
        self._rest_until = 0.0

    def execute(self, id: Any, kind: Kind, sent_at: Any) -> DeliveryOutcome:
        limits = declaration.time_limits_of_call(self._delivery.task, self._delivery.request)
        slowness, now = self._delivery.ticket.slowness, time.monotonic()
        seconds = own_connection.brief_wait(limits) * slowness
        self._rest_until = now + min(seconds, FAILED_CLAIM)
        ends = [now + limit for limit in own_connection.extended(limits, slowness) if limit]
        token = own_connection.time_limits.set(ends)
        try:
            with self._database:
                self._database.enter_context(own_connection.borrowed_for_claim(seconds))
                self.had_connection = True
                self._database.enter_context(own_connection.briefly(seconds))
                own_connection.check_for_room()
                return super().execute(id, kind, sent_at)
        finally:
            own_connection.time_limits.reset(token)

    def rest(self) -> None:
        """Pause briefly after a claim has failed.

        A child that is refused at once would take most messages from those that can connect.
        """
        time.sleep(max(self._rest_until - time.monotonic(), 0))

    def heartbeat(self, claim: Claim) -> AbstractContextManager[None]:
        return _Heartbeat(claim)

    def run(self, claim: Claim) -> AnyEnding:
        self._database.close()
        try:
            with self._reusing_connections(), session.kept_for_middleware():
                return self._final(claim, super().run(claim))
        finally:
            # Half of the time is left for the statements of the ending.
            by = time.monotonic() + _seconds_to_spare() / 2 if self.unstored else math.inf
            self._database.enter_context(own_connection.borrowed(by=by))

    def _reusing_connections(self) -> AbstractContextManager[None]:
        is_prefork = hasattr(current_process(), "index")
        chosen = selection.applications[selection.app_of(self._delivery.task)]
        return session.reused() if is_prefork and chosen.reuse_connections else nullcontext()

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
