"""Code that keeps the mixed kinds busy, and edits schedules, for as long as the faults last."""

import random
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import timedelta
from itertools import count

from django.db import Error, connection, transaction

from operations import UnknownKind
from operations.calling import schedules
from operations.formats.choices import OPEN
from operations.models import Operation, StoredSchedule
from operations.store.database import execute
from tests.failure_lab.mixed import kinds
from tests.failure_lab.mixed.kinds import call, of

#: Seconds for which a long handler works: longer than a claim lasts without heartbeats.
LONG = 4
#: The value of ``UNIQUE`` that has a schedule.
WITH_SCHEDULE = "with a schedule"
#: The value that steady callers merge into.
STEADY = "steady"
#: An advisory lock of these callers.
_IN_TURN = 44


class MixedCaller(threading.Thread):
    """It adds to a kind only what has ended, so that a long run has no long drain."""

    def __init__(self, *, seed, over):
        super().__init__(daemon=True)
        self._random, self._over = random.Random(f"{seed}:mixed"), over
        self._numbers = count(1)
        self.error = None

    def run(self):
        try:
            # These use up a rate before the first fault, however long they wait for a worker.
            most, _ = kinds.RATES[kinds.SCARCE]
            of(kinds.SCARCE).using(expires=timedelta(hours=1)).enqueue_many([{"on": "a"}] * most)
            of(kinds.BATCHED).enqueue_many(["before", kinds.CULPRIT, "behind"])
            while not self._over.wait(self._random.uniform(0.2, 0.8)):
                for action in (self._top_up, self._debounce, self._edit_a_schedule):
                    try:
                        action()
                    except Error:
                        connection.close()
        except Exception as error:  # noqa: BLE001  (the run fails with it)
            self.error = error
        finally:
            connection.close()

    def _top_up(self):
        unfinished = Operation.objects.filter(state__in=OPEN, kind__startswith="mixed.")
        found = Counter(unfinished.values_list("kind", flat=True))
        if found[kinds.ALONE] + found[kinds.SHARED] < 4:
            self._crowd_a_resource()
        if not found[kinds.LIMITED]:
            of(kinds.LIMITED).enqueue_many([{"seconds": 0.1}] * 6)
        if not found[kinds.RATED]:
            of(kinds.RATED).enqueue_many([{}] * 5)
        for kind, each in ((kinds.KEYED, 3), (kinds.SCARCE, 5)):
            if not found[kind]:
                of(kind).enqueue_many([{"on": "a"}, {"on": "b"}] * each)
        if not found[kinds.BATCHED]:
            sorts = self._random.choices(["sound", "refused"], [9, 1], k=6)
            of(kinds.BATCHED).enqueue_many(f"{sort} {next(self._numbers)}" for sort in sorts)
        if not found[kinds.LONG]:
            start_a_long_handler(f"value {next(self._numbers)}", LONG)

    def _crowd_a_resource(self):
        for _ in range(8):
            kind = self._random.choice([kinds.ALONE, *[kinds.SHARED] * 4])
            of(kind).using(
                priority=self._random.choice([0, 0, 10]),
                expires=self._random.choice([None, None, timedelta(seconds=1)]),
            ).enqueue("crowded", self._random.uniform(0.1, 0.4))

    def _debounce(self):
        """One value is called too often to be quiet, and the other one now and then."""
        for value in ["often", "seldom"][: self._random.choice([1, 1, 2])]:
            with transaction.atomic():
                call(of(kinds.DEBOUNCED), value)

    def _edit_a_schedule(self):
        name = self._random.choice(["first", "second", "third"])
        change = self._random.choice([*[None] * 5, "pause", "resume", "resume", "delete"])
        if change:
            with suppress(UnknownKind):  # it is deleted
                getattr(schedules, change)(name)
        else:
            every = timedelta(seconds=self._random.choice([1, 1.1]))
            arguments = {"revision": next(self._numbers)}
            of(kinds.SCHEDULED).using(scope=name).schedule(name, every=every, arguments=arguments)


def start_a_long_handler(value, seconds):
    """It finds one operation to merge into queued, one delayed, and one with a schedule."""
    values = [f"{value} queued", f"{value} delayed", WITH_SCHEDULE]
    with transaction.atomic():
        receiver = of(kinds.RECEIVER).enqueue()
        of(kinds.LONG).enqueue(values, receiver.id, seconds)
        call(of(kinds.UNIQUE), values[0])
        call(of(kinds.UNIQUE).using(run_after=timedelta(seconds=2)), values[1])


@contextmanager
def steady_callers(names):
    """Four for each kind merge into its operation without a pause, as under ``ATOMIC_REQUESTS``.

    Their transactions overlap, so the operation's row is practically always locked.
    """
    over = threading.Event()

    def keep_calling(name, number):
        chance = random.Random(number)
        try:
            while not over.is_set():
                with transaction.atomic():
                    if name == kinds.DEBOUNCED:  # the last call must have the highest number
                        execute(f"SELECT pg_advisory_xact_lock({_IN_TURN})", {})
                    call(of(name), STEADY)
                    time.sleep(chance.uniform(0.05, 0.15))
        finally:
            connection.close()

    with ThreadPoolExecutor(4 * len(names)) as pool:
        calling = [pool.submit(keep_calling, name, number) for name in names for number in range(4)]
        try:
            yield
        finally:
            over.set()
        for caller in calling:
            caller.result()


def schedule_the_unique_kind():
    arguments = {"on": WITH_SCHEDULE}
    of(kinds.UNIQUE).schedule("unique", every=timedelta(seconds=1), arguments=arguments)


def delete_schedules():
    for name in StoredSchedule.objects.values_list("name", flat=True):
        schedules.delete(name)
