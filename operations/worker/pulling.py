"""What a worker's slot does with a message: it pulls operations of that kind for a short turn.

Each attempt has its own claim and transaction. The next claim is sent with the commit at the
earliest, so a slow job delays no other, and a handler's crash costs no other an attempt. At the end
of its turn the slot sends the message on, which lets the other kinds of the worker have theirs.
"""

import time
import uuid
from collections.abc import Callable
from datetime import UTC, datetime

from celery.worker import state
from django.db import Error

from operations import dependencies
from operations.attempts import Claim, DeliveryOutcome
from operations.attempts.executor import Executor, patiently, without_attempt
from operations.broker import BrokerUnavailable, get_broker, wake_ups
from operations.controls import kind_controls
from operations.database import Pipelined
from operations.kinds import Kind
from operations.states import next_up, outbox, rates, reading
from operations.states.batch_candidates import BatchCandidates
from operations.states.candidates import Candidates
from operations.states.messages import Envelope
from operations.worker.batch_alarm import Alarm

#: Seconds after which a slot claims nothing more for its message.
TURN = 0.25
#: Threads also wait for connections, so they get that time for each thread that shares one, but
#: no more than this.
LONGEST_TURN = 2.0

#: No operation could be claimed.
_NOTHING = DeliveryOutcome.BUSY
_known: dict[str, Candidates] = {}


def length_of_turn(kind: Kind, threads_per_connection: float) -> float:
    if threads_per_connection:
        return min(TURN * max(threads_per_connection, 1), LONGEST_TURN)
    # Celery's limits count from the start of the task. No attempt loses more than 1% of its own.
    return min(TURN, kind.soft_time_limit / 200, kind.time_limit / 200)


def _new_candidates(kind: Kind) -> Candidates:
    return BatchCandidates(kind, Alarm(kind).set) if kind.batch else Candidates(kind)


class Turn:
    """
    :param new_executor: returns one for each attempt
    :param attempt: makes the attempt for a claim, as a Celery task. None: it raised an exception
    """

    def __init__(
        self,
        kind: Kind,
        new_executor: Callable[[], Executor],
        attempt: Callable[[Executor, Claim], DeliveryOutcome | None],
    ) -> None:
        self._kind, self._new_executor, self._attempt = kind, new_executor, attempt
        self._candidates = _known.get(kind.name) or _known.setdefault(
            kind.name, _new_candidates(kind)
        )
        #: When the turn ends, on the monotonic clock.
        self._until = 0.0
        #: The executor of the next attempt, once the current one has begun to settle.
        self._following: Executor | None = None

    def pull(
        self, id: uuid.UUID, sent_at: datetime | None, seconds: float
    ) -> DeliveryOutcome | None:
        """Make attempts at the next operations, which need not include the one that is named.

        :returns: the outcome of the last attempt, or why there was none
        """
        self._until, kind, candidates = time.monotonic() + seconds, self._kind, self._candidates
        named = patiently(lambda: reading.named(id, kind.name))
        if named is None:
            return without_attempt(id, kind.name, DeliveryOutcome.UNKNOWN)
        candidates.has_news = True
        if named["is_marked"]:
            outcome = self.only(id, sent_at)
        else:
            if sent_at:
                candidates.held_at = max(sent_at, candidates.held_at or sent_at)
            if named["is_due"]:
                candidates.add(named)
            outcome = _NOTHING if self._breaker() == "open" else self._next()
            if outcome is _NOTHING:
                why = DeliveryOutcome.BUSY if named["is_due"] else DeliveryOutcome.DUPLICATE
                return without_attempt(id, kind.name, why, is_expected=True)
        while True:
            # What was claimed behind a commit must run, whatever has happened since.
            if self._following and self._following.may_have_claimed:
                outcome = self._next()
            # While a dependency recovers, the dispatcher sends one message for each call.
            elif outcome in (None, _NOTHING) or self._breaker() != "closed":
                return outcome
            elif self._has_time():
                outcome = self._next()
            else:
                self._wake(1 if patiently(candidates.has_more) else 0)
                return outcome

    def _has_time(self) -> bool:
        return time.monotonic() < self._until and state.should_stop is None

    def _claim_early(self) -> Pipelined | None:
        # Asking a breaker may mean waiting for Redis, and this runs inside a transaction.
        if not self._has_time() or self._kind.dependencies:
            return None
        self._following = self._new_executor()
        return self._following.claim_early(self._candidates)

    def _next(self) -> DeliveryOutcome | None:
        executor, candidates = self._following or self._new_executor(), self._candidates
        self._following = None
        if (claim := executor.claim(candidates, self._kind, candidates.held_at)) is None:
            return _NOTHING
        if candidates.has_news and self._breaker() == "closed":
            candidates.has_news = False
            self._wake(wake_ups.most())
        claim.next_claim = self._claim_early
        outcome = self._attempt(executor, claim)
        if claim.row.is_limited:  # the next one has waited for this one's place
            candidates.held_at = claim.row.created_at.astimezone(UTC) + claim.row.age
        return outcome

    def only(
        self, id: uuid.UUID, sent_at: datetime | None, *, name_next: bool = False
    ) -> DeliveryOutcome | None:
        """Make an attempt at the operation that the message names, and at no other.

        :param name_next: send the messages of the next operations
        """
        if name_next and self._kind.batch:  # a message for each item would leave no batch
            return self.pull(id, sent_at, seconds=0)
        name_next = name_next and self._breaker() == "closed"
        if name_next and patiently(lambda: self._would_overtake(id)):
            self._name_next(at_least=1)
            return without_attempt(id, self._kind.name, DeliveryOutcome.BUSY, is_expected=True)
        executor = self._new_executor()
        if (claim := executor.claim(id, self._kind, sent_at)) is None:
            return executor.park(id, self._kind)
        if name_next:
            self._name_next()
        return self._attempt(executor, claim)

    def _would_overtake(self, id: uuid.UUID) -> bool:
        """A limit keeps a backlog out of the queue, so a new call's message finds that empty."""
        kind = self._kind
        if not (kind.rate or kind.name in kind_controls.held_kinds()):
            return False
        named = reading.named(id, kind.name)
        if named is None or named["is_marked"] or not named["is_due"]:
            return False
        if kind.rate_key:
            rates.unthrottle([kind])
        return any(first["id"] != id for first in next_up.choose(kind, 1).rows)

    def _breaker(self) -> str:
        """The state of the least available dependency."""
        known = dependencies.registered(self._kind.dependencies)
        found = {each.breaker_state().state for each in known} - {"closed"}
        return "open" if "open" in found else next(iter(found), "closed")

    def _wake(self, count: int) -> None:
        candidates = self._candidates
        get_broker().wake(
            [
                Envelope(id, candidates.kind.name, candidates.held_at)
                for id in candidates.peek(count)
            ]
        )

    def _name_next(self, at_least: int = 0) -> None:
        broker = get_broker()
        try:
            room = 0 if broker.paused else max(at_least, broker.wake_ups.room(self._kind.queue))
            if room > 0:
                broker.try_publish_all(outbox.enqueue_due([self._kind.name], room))
        except (BrokerUnavailable, Error):
            return  # the dispatcher sends them
