"""The executors for an attempt that shares its process with others, and for one that runs alone.

When a process with many attempts dies, nobody can tell which attempt killed it. So that loss makes
no call a dead letter (``states.rescue``). Instead, each call's last attempt runs in a process of
its own.
"""

import uuid
from contextlib import ExitStack
from datetime import datetime
from functools import partial
from typing import Any

from operations.attempts import Claim, DeliveryOutcome, soft_time_limit
from operations.attempts.batch import claim_for
from operations.attempts.endings import AnyEnding
from operations.attempts.executor import Executor
from operations.attempts.session import Session
from operations.database import Pipelined, persistently
from operations.errors import ClaimLost
from operations.kinds import Kind
from operations.states import rescue
from operations.states.candidates import Candidates
from operations.states.claimed_row import ClaimedRow
from operations.worker.threads.channel import Channel
from operations.worker.threads.connection_pool import NotAdmitted
from operations.worker.threads.pooled_session import PooledSession
from operations.worker.threads.watchdog import Watchdog
from sekali.conf import conf


class AmongOthers(Executor):
    session: PooledSession

    def __init__(self, process: str, watchdog: Watchdog, channel: Channel) -> None:
        super().__init__(process, PooledSession())
        self._watchdog, self._channel = watchdog, channel
        self._held, self._is_passed_on = ExitStack(), False

    def claim(self, which: Any, kind: Kind, *args: Any, **kwargs: Any) -> Claim | None:
        """Claim a call, and pass it to the supervisor if it must run alone.

        For an atomic operation, a database connection is reserved first. The call stays pending
        during that wait, so another worker can take it.
        """
        with ExitStack() as held:
            if kind.atomic:
                reserve = partial(
                    self.session.db.reserve, which if isinstance(which, Candidates) else None
                )
                try:
                    persistently(reserve, patience=conf.SEKALI_CLAIM_TTL)
                except NotAdmitted:
                    return None
                held.callback(self.session.db.give_back)
            claim = super().claim(which, kind, *args, **kwargs)
            if claim is not None and rescue.must_run_alone(claim.row):
                self._channel.tell(claim.row)
                self._is_passed_on = True
                return None
            if claim is not None:
                self._held = held.pop_all()
        return claim

    def claim_early(self, candidates: Candidates) -> Pipelined | None:
        return None if candidates.kind.atomic else super().claim_early(candidates)

    def attempt(self, claim: Claim) -> DeliveryOutcome:
        with self._held, self._watchdog.watching(claim, self.session):
            return super().attempt(claim)

    def settle(self, claim: Claim, ending: AnyEnding) -> AnyEnding:
        # The watchdog has given this attempt up, and stores the outcome itself.
        if self.session.is_cut_off and claim.ended is None:
            raise ClaimLost(claim.id)
        return super().settle(claim, ending)

    def park(self, id: uuid.UUID, kind: Kind) -> DeliveryOutcome:
        return DeliveryOutcome.DEFERRED if self._is_passed_on else super().park(id, kind)


class Alone(Executor):
    """Runs one call in its own process, after a process with threads has claimed the call."""

    def __init__(self, process: str, row: ClaimedRow) -> None:
        super().__init__(process, Session())
        self._row = row

    def claim(self, which: Any, kind: Kind, sent_at: datetime | None) -> Claim | None:  # noqa: ARG002
        # Restart the timer. This fork has inherited the supervisor's, which has run since the
        # worker started.
        soft_time_limit.reset()
        row = persistently(lambda: rescue.take_over(self._row, self.claimed_by))
        return None if row is None else claim_for(row, kind, self.session)

    def park(self, id: uuid.UUID, kind: Kind) -> DeliveryOutcome:  # noqa: ARG002
        return DeliveryOutcome.LOST
