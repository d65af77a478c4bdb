"""The dispatcher's main loop, which does everything that is due because time has passed.

One pass of the loop is a *round*. A round *rescues* calls whose worker is gone by making them
pending again, ends waits, and wakes workers for due calls that no worker is about to take. An
ordinary call runs without the dispatcher.

A *node* is a running worker, dispatcher or beat. Any number of nodes may safely dispatch at once,
although the module ``turns`` keeps that number low.
"""

import math
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from typing import Protocol

from django.db import OperationalError, connection
from psycopg.errors import LockNotAvailable

from locks.cache import invalidation_records
from operations.calling.broker import waking
from operations.calling.broker.errors import BrokerUnavailable
from operations.calling.schedules import Scheduler
from operations.definitions import registry
from operations.observability import logs, process_counts
from operations.observability.crashpoints import crash_point
from operations.observability.metrics import ROUNDS
from operations.running.attempts import complete_rescue
from operations.running.dispatch import duties, helper_threads, stranded_calls
from operations.running.dispatch.helper_threads import OWN_BROKER
from operations.running.dispatch.presence import Presence
from operations.running.dispatch.trials import Trials
from operations.store.accepting import deployments
from operations.store.claiming import next_up, rates
from operations.store.controls import backlog
from operations.store.controls.load_shedding import LoadShedding
from operations.store.database import (
    Row,
    execute,
    fetch_impatiently,
    finds,
    is_outage,
    is_read_only,
    polling,
)
from operations.store.database.agenda import Agenda
from operations.store.database.dedicated import accepts_connections
from operations.store.ending import rescue
from operations.store.housekeeping import ledger_totals
from operations.store.housekeeping.statistics import analyze_outgrown_tables
from operations.store.running.steps import deliver_signals, wake_parents
from operations.store.waiting import dropped_messages, expiry, outbox, unknown_kinds
from sekali.conf import conf
from sekali.error_causes import causes_of

log = logs.get_logger(__name__)

#: The longest pause after a round has failed, in seconds.
LONGEST_PAUSE = 4.0
#: Seconds between two searches for expired calls, and between two deletions of old rows of rate
#: limits and nodes.
EXPIRY_INTERVAL, TIDY_INTERVAL = 1.0, 10.0
#: Seconds between two checks that this node's row lists its Celery tasks. A long outage may delete
#: the row, which then comes back without the list.
TASKS_INTERVAL = 60.0
#: Seconds between two pings of the broker.
PING_INTERVAL = 1.0

_NOTE_PING = """
INSERT INTO operations_brokermark (id, number, server, confirmed_at)
VALUES (1, 0, '', statement_timestamp())
ON CONFLICT (id) DO UPDATE SET confirmed_at = excluded.confirmed_at
"""


class Waker(Protocol):
    """Wakes workers for the due calls of operations. ``operations.engine`` has the class."""

    #: When a limit may next allow a waiting call, on the monotonic clock.
    again_at: float

    def expect(self, operations: list[Row]) -> None: ...

    def wake(self, *, only_limited: bool = False) -> int: ...


class Broker(Protocol):
    """What the dispatcher needs of the broker of operations."""

    address: str

    def ping(self) -> None: ...

    def waker(self, guard: Callable[[], AbstractContextManager[None]]) -> Waker: ...


class Dispatcher:
    """Makes rounds until it is told to stop.

    :param broker: None if this node wakes no workers for operations
    :param presence: keeps this node's row, and tracks database outages. Without it, expired claims
        are rescued at once, even just after an outage
    """

    def __init__(self, broker: Broker | None, presence: Presence | None = None) -> None:
        self._broker, self._presence = broker, presence
        self._errors_logged = partial(_errors_logged, broker, presence)
        self._waker = broker and broker.waker(self._errors_logged)
        self._trials = Trials()
        self._agenda = Agenda()
        self._load_shedding = LoadShedding()
        self._scheduler = Scheduler()
        self._stranded_calls = stranded_calls.StrandedCalls()
        self._next_run: dict[Callable[[], object], float] = {}
        #: The rescued calls whose leases must still be released and cache entries invalidated.
        self._rescued: deque[rescue.Rescued] = deque()
        self._swept_to: Row | None = None
        self._next_sweep = self._next_ping = 0.0
        self._has_more_sleepers = False
        #: When the rate limit of a throttled ``rate_key`` next allows a call, on the monotonic
        #: clock.
        self._unthrottle_at = math.inf

    def with_helper_threads(self) -> AbstractContextManager[None]:
        """Return a context manager in which an unresponsive server doesn't stop the rounds.

        When a step stalls, this node also lets the next node dispatch, which may still reach that
        server.
        """
        step_back = self._presence.step_back if self._presence else lambda: None
        return helper_threads.enabled(self._errors_logged, on_stall=step_back)

    @polling()
    def run(self, stopping: Callable[[float], bool]) -> None:
        """Make rounds, with the other periodic steps between them. Errors are only logged.

        :param stopping: waits for the given seconds, and returns whether to stop
        """
        failed = 0
        while True:
            with self._agenda.round(), ExitStack() as this_round:
                with self._errors_logged():
                    this_round.enter_context(deployments.reading_addresses_once())
                    self._ask_what_is_due()
                self._before_round()
                pause = self._try_round(failed)
                self._after_round()
            if pause is None:
                pause = min(LONGEST_PAUSE, conf.SEKALI_DISPATCH_INTERVAL * 2**failed)
                failed = min(failed + 1, 10)
            else:
                failed = 0

            next_round = time.monotonic() + pause
            while not failed and (wait := self._until_room()) < pause:
                if stopping(wait):
                    return
                self._every(0, self._use_room)
                pause = max(0, next_round - time.monotonic())
            if stopping(pause):
                return

    def _ask_what_is_due(self) -> None:
        try:
            self._agenda.ask(fetch_impatiently)
        except OperationalError as error:
            if not isinstance(error.__cause__, LockNotAvailable):
                raise

    def _before_round(self) -> None:
        """Fire schedules, expire calls and tidy up.

        These steps are outside :meth:`round`, so they also run while the broker is down or full.
        """
        self._every(0, self._fire_schedules)
        self._every(0, analyze_outgrown_tables)
        self._every(EXPIRY_INTERVAL, self._expire)
        self._every(TIDY_INTERVAL, rates.tidy)
        self._every(backlog.INTERVAL, self._record_held_kinds)
        if self._presence:
            self._every(TIDY_INTERVAL, self._presence.forget_others)
            self._every(TASKS_INTERVAL, self._presence.record_tasks)

    def _try_round(self, failed: int) -> float | None:
        """Make a round. Return the pause before the next one, or None if this one has failed.

        :param failed: how many rounds in a row have failed before
        """
        # Advance bulk actions, such as a replay of dead letters, before round(). That round then
        # sends the calls that they have just made pending.
        next_step = math.inf
        with self._errors_logged():
            next_step = duties.before_round()
        with self._errors_logged():
            full = self.round() >= outbox.BATCH or self._has_more_sleepers
            full = full or self._scheduler.has_more
            return 0 if full else min(conf.SEKALI_DISPATCH_INTERVAL, next_step)
        if self._presence and failed:
            # Rounds keep failing, perhaps only in this process, so let the next node dispatch.
            self._presence.step_back()
        return None

    def _after_round(self) -> None:
        self._every(0, duties.after_round)
        self._every(ledger_totals.INTERVAL, ledger_totals.add_newest)
        interval = min(unknown_kinds.INTERVAL, conf.SEKALI_DEFER_LIMIT / 4)
        self._every(interval, unknown_kinds.report_and_expire)
        self._every(stranded_calls.INTERVAL, self._stranded_calls.report)

    def round(self) -> int:
        """Make one round, which has these steps.

        1. Retry the cache invalidations that are due.
        2. Rescue calls whose worker was lost, and wake calls whose wait is over.
        3. Decide which operations reject new calls because too many are waiting.
        4. Make calls available to workers: delayed calls that are due, calls that still wait for a
           resource that is free, throttled calls whose rate limit has room, and calls whose own
           message has not arrived or was dropped.
        5. Run the ``duties`` of higher layers, such as publishing the due calls of Celery tasks.
        6. Wake workers for due calls that no worker is about to take.
        7. Send a trial call for each half-open circuit breaker.

        :returns: how many messages were sent
        :raises BrokerUnavailable: the broker does not answer; calls were rescued all the same
        """
        is_elsewhere = connection.alias != conf.LOCKS_DATABASE
        if is_elsewhere or finds(invalidation_records.ANY_DUE, {}):
            helper_threads.run("the cache", invalidation_records.apply_due)
        self._rescue()
        if self._rescued:
            helper_threads.run("the lease server and the cache", self._complete_rescues)
        wake_parents()
        deliver_signals()
        self._load_shedding.update()
        self._end_delays()
        self._sweep()
        self._unthrottle()
        self._every(conf.SEKALI_LOST_MESSAGE_INTERVAL, self._unmark_overdue)
        if any(kind.unique for kind in registry.kinds()):
            self._every(0, dropped_messages.mark_unsent)
        for seconds, duty in duties.load():
            self._every(seconds, duty)
        sent = 0
        try:
            if self._broker:
                sent = helper_threads.run(OWN_BROKER, self._ping_and_wake) or 0
            else:
                self._ping()
        finally:  # a Celery task's trial doesn't need Sekali's broker
            self._every(0, self._trials.send)
        if conf.LOCKS_URL:
            process_counts.add({(ROUNDS.name,): 1})
        return sent

    def _every(self, seconds: float, step: Callable[[], object]) -> None:
        """Run ``step`` and log its errors, unless it ran less than ``seconds`` ago."""
        if time.monotonic() >= self._next_run.get(step, 0):
            self._next_run[step] = time.monotonic() + seconds
            with self._errors_logged():
                step()

    def _fire_schedules(self) -> None:
        with waking.collecting() as wake_ups:
            self._scheduler.tick()
        if wake_ups:
            helper_threads.run(OWN_BROKER, partial(waking.wake, wake_ups))

    def _rescue(self) -> None:
        """Rescue the running calls whose claims have expired.

        After a database outage, live workers first get ``SEKALI_CLAIM_TTL`` to renew their claims.
        """
        # Read steady_until before is_steady. In between, the thread that renews this node's row may
        # notice an outage and move steady_until forward.
        until = self._presence.steady_until if self._presence else None
        if (self._presence and not self._presence.is_steady) or not rescue.any_expired():
            return
        if self._presence and not accepts_connections():
            # Treat a database that rejects new connections as an outage. The heartbeat of a live
            # operation connects only when first needed, so it may be unable to renew
            # claims.
            self._presence.note_outage()
            return
        # Ignore the returned messages, since the end of this round wakes workers anyway.
        self._rescued += rescue.rescue_expired(until)[0]

    def _complete_rescues(self) -> None:
        for _ in helper_threads.with_progress(range(len(self._rescued))):
            complete_rescue([self._rescued.popleft()], [], lambda _: None)

    def _record_held_kinds(self) -> None:
        # This step reads the dependencies' circuit breakers, which are on the lease server.
        helper_threads.run("the lease server", backlog.record_held_kinds)

    def _end_delays(self) -> None:
        rows = outbox.end_delays(outbox.BATCH)
        self._has_more_sleepers = len(rows) >= outbox.BATCH
        if self._waker:
            self._waker.expect(rows)

    def _expire(self) -> None:
        if expiry.expire() == expiry.BATCH:
            self._next_run[self._expire] = 0

    def _unthrottle(self) -> None:
        self._unthrottle_at = math.inf  # reset first, so that an error leaves no time in the past
        wait = rates.unthrottle([kind for kind in registry.kinds() if kind.rate_key])
        self._unthrottle_at = time.monotonic() + wait

    def _until_room(self) -> float:
        """Return the seconds until a rate limit or another limit may allow a waiting call."""
        again_at = self._waker.again_at if self._waker else math.inf
        return max(
            0, min(self._unthrottle_at, again_at, *duties.on_room.values()) - time.monotonic()
        )

    def _use_room(self) -> None:
        if self._waker:
            self._waker.again_at = math.inf
        senders, duties.on_room = duties.on_room, {}
        self._unthrottle()
        for send in list(senders):
            send()
        if self._waker:
            helper_threads.run(OWN_BROKER, partial(self._waker.wake, only_limited=True))

    def _sweep(self) -> None:
        """Wake calls that still wait for a resource that is free, if this search is due.

        The search rarely finds anything, so the next one waits 100 times as long as this one took,
        up to 30 seconds, but at least ``SEKALI_PARK_DELAY``.
        """
        if (started := time.monotonic()) >= self._next_sweep:
            self._swept_to = next_up.sweep(self._swept_to)
            pause = min(30, 100 * (time.monotonic() - started))
            self._next_sweep = started + max(conf.SEKALI_PARK_DELAY, pause)

    def _ping_and_wake(self) -> int:
        self._ping()
        return self._waker.wake() if self._waker else 0

    def _ping(self) -> None:
        """Note for ``doctor`` that a dispatcher runs, and that its broker responds."""
        if time.monotonic() >= self._next_ping:
            if self._broker:
                self._broker.ping()
            execute(_NOTE_PING, {})
            self._next_ping = time.monotonic() + PING_INTERVAL

    def _unmark_overdue(self) -> None:
        if outbox.unmark_overdue([kind.name for kind in registry.pulled_kinds()]):
            crash_point("broker.forgotten")


@contextmanager
def _errors_logged(
    broker: Broker | None = None, presence: Presence | None = None
) -> Iterator[None]:
    """Log any exception inside the block and go on: the next round tries again."""
    try:
        yield
    except BrokerUnavailable as error:
        where = {"broker": broker.address} if broker else {}
        log.warning("broker_unavailable", extra={"reason": str(error), **where})
        if presence:
            presence.step_back()
    except Exception as error:
        if is_outage(error):
            log.warning("database_unavailable", extra={"reason": str(error)})
            # An outage postpones rescues, so don't note one if only the statement was rejected. A
            # statement that fails in every round would postpone them for ever.
            if presence and not _is_only_the_statement(error):
                presence.note_outage()
        else:  # a bug in one step must not keep the others from being done
            log.exception("dispatcher_step_failed")
        connection.close()
        helper_threads.close_failed_connections()


def _is_only_the_statement(error: BaseException) -> bool:
    """Return whether PostgreSQL rejected just this statement, and is otherwise working.

    That is false for a lost connection, a shutdown and a read-only standby.
    """
    causes = list(causes_of(error))
    if any(map(is_read_only, causes)):
        return False
    code = getattr(causes[-1], "sqlstate", None)
    return bool(code and not code.startswith(("08", "57P")))
