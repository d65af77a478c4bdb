"""The dispatcher's rounds: it rescues operations and sends their messages.

Any number of dispatchers may run. Each statement is committed before its messages are published, so
no row is locked while the broker answers. After a crash between commit and publish the messages are
missing, and are found like any other lost message.

A kind has only a small window of messages in the broker, because nothing can overtake them there.
While it has more to send, the dispatcher refills that window between rounds. It also comes back
between rounds when a rate has room again.
"""

import math
import random
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from django.db import InterfaceError, OperationalError, connection

from locks.cache import invalidation_records
from operations import states
from operations.attempts import complete_rescue
from operations.broker import Broker, BrokerUnavailable
from operations.controls import kind_controls, kind_history, kind_limits
from operations.controls.load_shedding import LoadShedding
from operations.crashpoints import crash_point
from operations.database import Row, execute, is_read_only
from operations.dead_letters import groups
from operations.dead_letters.recorder import Recorder
from operations.dead_letters.run_progress import advance_runs
from operations.dispatch import unknown_kinds
from operations.dispatch.dependency_pacing import DependencyPacing
from operations.dispatch.loss_detection import forget_lost
from operations.dispatch.window import Window
from operations.housekeeping.statistics import analyze_outgrown_tables
from operations.kinds import Kind, registry
from operations.observability import logs, process_counts
from operations.observability.metrics import ROUNDS
from operations.schedules import Scheduler
from operations.states import Envelope, expiry, next_up, outbox, rates
from operations.states.steps import deliver_signals, wake_parents
from sekali.conf import conf

log = logs.get_logger(__name__)

#: The longest pause between two rounds while they fail, in seconds.
LONGEST_PAUSE = 4.0
#: The shortest and the first pause between two refills, in seconds.
FASTEST_REFILL, FIRST_REFILL = 0.005, 0.1
#: The shortest pause before the next look at a limited kind, in seconds.
LIMITED_REFILL = 0.03
#: Seconds between two searches for expired operations, and for old rows of rates.
EXPIRY_INTERVAL, TIDY_INTERVAL = 1.0, 10.0
#: Seconds between two pings of the broker.
PING_INTERVAL = 1.0

_NOTE_PING = """
INSERT INTO operations_brokermark (id, number, server, confirmed_at)
VALUES (1, 0, '', statement_timestamp())
ON CONFLICT (id) DO UPDATE SET confirmed_at = excluded.confirmed_at
"""


class Dispatcher:
    """Makes rounds until it is told to stop."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._dead_letter_recorder = Recorder(broker)
        self._load_shedding = LoadShedding()
        self._pacing = DependencyPacing()
        self._scheduler = Scheduler()
        self._next_run: dict[Callable[[], object], float] = {}
        self._windows: dict[str, Window] = defaultdict(Window)
        self._swept_to: Row | None = None
        self._next_sweep = 0.0
        self._has_more_sleepers = False
        #: The kinds that had more to send than their window allowed.
        self._backlogged: set[str] = set()
        #: By limited kind, on the monotonic clock: when to try it again, and when it last sent.
        self._retry_at: dict[str, float] = {}
        self._sent_at: dict[str, float] = {}
        #: When a throttled key has room.
        self._release_at = math.inf
        self._refill_pause = FIRST_REFILL
        self._next_ping = 0.0

    def run(self, stopping: Callable[[float], bool]) -> None:
        """Make rounds, and do the other work between them. No failure ends this.

        :param stopping: waits for so many seconds, and returns whether to stop
        """
        failed = 0
        while True:
            pause = min(LONGEST_PAUSE, conf.SEKALI_DISPATCH_INTERVAL * 2**failed)
            failed = min(failed + 1, 10)
            # Steps outside the round also run while the broker is down or full.
            self._every(0, self._scheduler.tick)
            self._every(0, analyze_outgrown_tables)
            self._every(EXPIRY_INTERVAL, self._expire)
            self._every(TIDY_INTERVAL, rates.tidy)
            with _errors_logged():
                full = self.round() >= conf.SEKALI_DISPATCH_BATCH or self._has_more_sleepers
                full = full or self._scheduler.has_more
                pause, failed = 0 if full else conf.SEKALI_DISPATCH_INTERVAL, 0
            self._every(0, self._dead_letter_recorder.record_if_due)
            # After the round: what is new has been sent before anything is replayed.
            self._every(0, advance_runs)
            self._every(0, groups.count_changes)
            self._every(kind_history.INTERVAL, kind_history.record)
            interval = min(unknown_kinds.INTERVAL, conf.SEKALI_DEFER_LIMIT / 4)
            self._every(interval, unknown_kinds.report_and_expire)

            next_round = time.monotonic() + pause
            while not failed and (wait := self._until_refill()) < pause:
                if stopping(wait):
                    return
                self._every(0, self._refill)
                pause = max(0, next_round - time.monotonic())
            if stopping(pause):
                return

    def round(self) -> int:
        """Make one round:

        1. repeat cache invalidations that are due;
        2. rescue operations whose worker was lost, and wake those whose wait is over;
        3. decide which kinds refuse new operations because too many wait;
        4. note for ``doctor`` that the broker answers;
        5. wake scheduled operations that are due, parked ones that nobody has woken, and
           throttled ones whose key has room;
        6. mark operations as unsent whose messages are lost;
        7. send the messages of due operations.

        :returns: how many messages were sent
        :raises BrokerUnavailable: the broker does not answer; operations were rescued all the same
        """
        invalidation_records.apply_due()
        complete_rescue(*states.rescue_expired(), self._broker.publish)
        wake_parents()
        deliver_signals()
        self._load_shedding.update()
        self._ping()
        batch = conf.SEKALI_DISPATCH_BATCH
        self._has_more_sleepers = states.wake_sleepers(batch) >= batch
        self._sweep()
        self._retry_at.clear()
        self._release_throttled()
        self._every(conf.SEKALI_LOST_MESSAGE_INTERVAL, self._forget_lost)
        sent = self._send_due()
        self._plan_release()
        process_counts.add({(ROUNDS.name,): 1})
        return sent

    def _every(self, seconds: float, step: Callable[[], object]) -> None:
        """Run a step, unless it ran less than so many seconds ago."""
        if time.monotonic() >= self._next_run.get(step, 0):
            self._next_run[step] = time.monotonic() + seconds
            with _errors_logged():
                step()

    def _expire(self) -> None:
        if expiry.expire() == expiry.BATCH:
            self._next_run[self._expire] = 0

    def _release_throttled(self) -> set[str]:
        self._release_at = math.inf
        return rates.release(kind for kind in registry.kinds() if kind.rate_key)

    def _plan_release(self) -> None:
        wait = rates.next_release(kind for kind in registry.kinds() if kind.rate_key)
        # Each wait includes some slack, so frequent refills would put the release off for ever.
        self._release_at = min(self._release_at, time.monotonic() + wait)

    def _plan_retry(self, kind: Kind, *, has_sent: bool) -> None:
        """Come back to a limited kind when its rate has room.

        Nothing announces the end of another wait, such as that for a resource. So then the pauses
        grow, until the rounds are enough.
        """
        room, now = rates.room_of_kind(kind), time.monotonic()
        if has_sent:
            self._sent_at[kind.name] = now
        idle = now - self._sent_at.setdefault(kind.name, now)
        wait = room.wait if room and not room.size else max(LIMITED_REFILL, idle / 2)
        self._retry_at[kind.name] = now + wait

    def _until_refill(self) -> float:
        room_in = min([self._release_at, *self._retry_at.values()]) - time.monotonic()
        return max(0, min(room_in, self._refill_pause if self._backlogged else math.inf))

    def _sweep(self) -> None:
        """This rarely finds anything, so it gets a hundredth of the time at most."""
        if (started := time.monotonic()) >= self._next_sweep:
            self._swept_to = next_up.sweep(self._swept_to)
            pause = min(30, 100 * (time.monotonic() - started))
            self._next_sweep = started + max(conf.SEKALI_PARK_DELAY, pause)

    def _ping(self) -> None:
        """While this fails nothing is marked as sent, which would have to be found lost first."""
        if time.monotonic() >= self._next_ping:
            self._broker.ping()
            execute(_NOTE_PING, {})
            self._next_ping = time.monotonic() + PING_INTERVAL

    def _forget_lost(self) -> None:
        forget_lost(self._broker)

    def _send_due(self) -> int:
        """Send the due operations of all kinds. Returns how many."""
        due = self._measure(outbox.backlogs())
        for kind in registry.kinds():
            if kind.name in due and not self._windows[kind.name].room(due[kind.name]):
                # Lost messages must not fill the window until they are found. A queue that cannot
                # be read does not hold up the others.
                with _errors_logged():
                    due[kind.name] = min(due[kind.name], self._broker.count_ready(kind.queue))
        return self._fill_windows(due)

    def _refill(self) -> None:
        """Send more of the backlogs, at a pace that finds each window about half empty."""
        now = time.monotonic()
        backlogged, self._backlogged = self._backlogged, set()
        kinds = backlogged | {kind for kind, at in self._retry_at.items() if at <= now}
        self._retry_at = {kind: at for kind, at in self._retry_at.items() if kind not in kinds}
        if is_releasing := self._release_at <= now:
            kinds |= self._release_throttled()
        due = {kind: found for kind, found in outbox.backlogs().items() if kind in kinds}
        if backlogged:
            shortage = max(
                (self._windows[kind].shortage(due[kind].sent) for kind in due), default=0
            )
            pause = self._refill_pause / shortage if shortage else self._refill_pause * 1.1
            self._refill_pause = max(FASTEST_REFILL, min(pause, conf.SEKALI_DISPATCH_INTERVAL / 2))
        self._fill_windows(self._measure(due))
        if is_releasing or any(registry.get(kind).rate_key for kind in kinds):
            self._plan_release()

    def _measure(self, backlogs: dict[str, outbox.InBroker]) -> dict[str, int]:
        """Adapt the windows of these kinds, and return how many messages each has sent."""
        for kind, window in self._windows.items():
            if kind not in backlogs:
                window.record(is_full=False)
        for kind, (sent, waited) in backlogs.items():
            self._windows[kind].adapt(sent, waited)
        return {kind: found.sent for kind, found in backlogs.items()}

    def _fill_windows(self, in_broker: dict[str, int]) -> int:
        """Send as much of these kinds as their windows, dependencies and controls allow."""
        self._backlogged = set()
        if not in_broker:
            return 0
        controls = kind_controls.held_kinds()
        paused = {kind for kind, control in controls.items() if control.paused}
        active = [kind for kind in registry.kinds() if kind.name not in paused]
        sent, batch = 0, conf.SEKALI_DISPATCH_BATCH
        for kinds, allowed in self._pacing.allowances(active):
            left = batch if allowed is None else min(allowed, batch)
            waiting = [kind for kind in kinds if kind in in_broker]
            random.shuffle(waiting)  # the allowance may not last for all of them
            for kind in waiting:
                window, due = self._windows[kind], []
                room = window.room(in_broker[kind])
                is_limited = kind in controls or registry.get(kind).rate
                with _errors_logged():  # a kind that fails does not stop the others
                    if is_limited:
                        due = kind_limits.enqueue_due(kind, min(left, room))
                    else:
                        due = states.enqueue_due([kind], min(left, room))
                self._pacing.record_sent(due)
                self._publish(due)
                sent, left = sent + len(due), left - len(due)
                window.record(is_full=len(due) == room)
                if window.is_full:
                    self._backlogged.add(kind)
                if is_limited:
                    self._plan_retry(registry.get(kind), has_sent=bool(due))
        return sent

    def _publish(self, envelopes: list[Envelope]) -> None:
        if envelopes:
            crash_point("dispatch.taken")
            self._broker.publish(envelopes)
            crash_point("dispatch.published")


@contextmanager
def _errors_logged() -> Iterator[None]:
    """Log any exception inside the block and go on: the next round tries again."""
    try:
        yield
    except BrokerUnavailable as error:
        log.warning("broker_unavailable", extra={"reason": str(error), "broker": conf.BROKER_URL})
    except Exception as error:
        if isinstance(error, OperationalError | InterfaceError) or is_read_only(error):
            log.warning("database_unavailable", extra={"reason": str(error)})
        else:  # a bug in one step must not keep the others from being done
            log.exception("dispatcher_step_failed")
        connection.close()
