"""One attempt in the project's worker. It tries the database once for each of its two ends.

A task's slot must not wait for the database: other tasks may not need it, and Celery's time limit
runs meanwhile. What is left undone goes to the main process; see ``handing_over``.
"""

import math
import time
from contextlib import AbstractContextManager, ExitStack
from typing import Any

from django.db import connection

from operations.attempts.claim import Claim
from operations.attempts.endings import AnyEnding, DeliveryOutcome, ending_of
from operations.attempts.executor import Executor
from operations.attempts.heartbeat import Heartbeat
from operations.celery.child import handing_over, session
from operations.celery.child.handing_over import Unstored
from operations.celery.dispatcher import dispatching
from operations.celery.tasks import declaration, own_connection, running
from operations.database import deadline
from operations.errors import ClaimLost
from operations.kinds import Kind
from operations.states.ending_types import Defer, Done, Retry

#: A healthy database gets so many seconds, however close the time limit is.
SHORTEST_WAIT = 0.1


class _Heartbeat(Heartbeat):
    """Keeps no connection where those are scarce. The main process renews the claim too."""

    def tend(self) -> None:
        # The settlement waits for a report of progress that is being stored.
        with deadline.within(own_connection.BRIEF):
            super().tend()
        if own_connection.server.is_nearly_full:
            self.renewed = time.monotonic()
            connection.close()


class ProjectExecutor(Executor):
    """Uses Sekali's own connection for everything but the task."""

    def __init__(self, delivery: running.Delivery) -> None:
        super().__init__("", session.ProjectSession(), delivery.ticket.claimed_by)
        #: Set from the end of the task until its ending is stored.
        self.unstored: Unstored | None = None
        self._delivery, self._loan, self._deadline = delivery, own_connection.Loan(), ExitStack()
        of_call = delivery.request.get("timelimit") or [None]
        limit = of_call[0] or declaration.time_limits(delivery.task)[0] or math.inf
        self._killed_at = time.monotonic() + limit

    def execute(self, id: Any, kind: Kind, sent_at: Any) -> DeliveryOutcome:
        with self._loan, self._deadline:
            self._set_deadline()
            own_connection.look_for_room()
            return super().execute(id, kind, sent_at)

    def _set_deadline(self) -> None:
        left = self._killed_at - time.monotonic()
        # If the time is over and this still runs, the pool does not enforce limits.
        seconds = max(left / 3, SHORTEST_WAIT) if left > 0 else math.inf
        self._deadline.enter_context(own_connection.briefly(min(seconds, own_connection.BRIEF)))

    def heartbeat(self, claim: Claim) -> AbstractContextManager[None]:
        return _Heartbeat(claim)

    def run(self, claim: Claim) -> AnyEnding:
        self._deadline.close()
        with self._loan.suspended(), session.kept_for_middleware():
            ending, own = super().run(claim), self._delivery.ending
            # Middleware or a soft time limit may have raised since the task has ended.
            if isinstance(own, Done):
                ending = own
            elif own and isinstance(ending, Retry | Defer):
                ending = ending_of(own, claim)
            if own:
                self.unstored = Unstored(claim.row, ending, claim.details)
        return ending

    def is_fatal(self, error: BaseException) -> bool:
        """The pool is ending the task, and the main process learns why."""
        return not isinstance(error, Exception)

    def settle(self, claim: Claim, ending: AnyEnding) -> AnyEnding:
        self._set_deadline()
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
