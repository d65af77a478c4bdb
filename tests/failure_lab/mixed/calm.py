"""Whether an operation that can start waits beside an idle worker, in a time without faults.

The clock is a chain of *probes*: empty operations that only a dispatcher sends, each enqueued when
the one before it is done. A probe shows that a dispatcher has made a round and a worker was free.
A loaded machine slows the probes as much as everything else.
"""

from collections import Counter, defaultdict

from django.db.models import Q
from django.db.models.functions import Now

from operations.models import Operation
from operations.store.database import execute
from tests.failure_lab.mixed import callers, kinds
from tests.failure_lab.mixed.kinds import of
from tests.lab.waiting import PATIENCE, poll, wait_until

#: So many may overtake an operation. They take longer than a short rate's period, and than it takes
#: to find a lost message.
MOST_PROBES = 60
#: A long handler rightly holds back its ``UNIQUE`` operations and its ``RECEIVER``.
_WATCHED = (kinds.ALONE, kinds.SHARED, kinds.LIMITED, kinds.RATED, kinds.KEYED, "scripted.fifo")
_HAS_MERGED = f"SELECT FROM pg_locks WHERE locktype = 'advisory' AND objid = {kinds.HAS_MERGED}"


def needless_waits():
    """Give a drained platform work of all sorts. Its workers need room for five at once."""
    callers.start_a_long_handler("calm", kinds.UNTIL_THE_GATE_OPENS)
    try:
        wait_until(lambda: execute(_HAS_MERGED, {}), message="the long handler does not start")
        callers.schedule_the_unique_kind()
        for _ in range(kinds.CONCURRENCY):  # none of them ends, so all must run at once
            of(kinds.SHARED).enqueue("held", kinds.UNTIL_THE_GATE_OPENS)
        for number in range(4):
            of(kinds.ALONE).enqueue("burst")
            of("scripted.fifo").enqueue(on="in order")
            of(kinds.SHARED).enqueue("mixed")
            of(kinds.ALONE).using(priority=10 * (number % 2)).enqueue("mixed")
        for kind in (kinds.LIMITED, kinds.RATED, kinds.KEYED) * 3:
            of(kind).enqueue()
        waited = watch(_WATCHED)
    finally:
        execute("INSERT INTO lab_gate DEFAULT VALUES", {})
        callers.delete_schedules()
    held = Operation.objects.filter(kind__in=[kinds.LONG, kinds.SHARED], finished_at=None)
    wait_until(lambda: not held.exists(), message="the long handler does not end")
    waited += watch((kinds.UNIQUE, kinds.RECEIVER))
    return waited + waits_under_steady_callers((kinds.UNIQUE, kinds.DEBOUNCED))


def probe():
    """Returns whether it was done."""
    of("scripted.local").using(scope="probe").enqueue_many([{}])
    unfinished = Operation.objects.filter(scope="probe", finished_at=None)
    return poll(lambda: not unfinished.exists(), PATIENCE)


def waits_under_steady_callers(names, probe=probe):
    """An operation starts although callers keep merging into it, and so do the next two."""
    waited = []
    with callers.steady_callers(names):
        for name in names * 3:
            pending = Operation.objects.filter(kind=name, state="pending")
            first = wait_until(pending.first, message="the steady callers enqueue nothing")
            if waited := watch([name], probe, pk=first.pk):
                break
    return waited


def watch(names, probe=probe, **only):
    """Send probes until these kinds have nothing due. Returns a line for each needless wait.

    :param only: a filter for the operations to wait for
    """
    overtaken = Counter()
    waiting = Operation.objects.filter(kind__in=names, state="pending", **only)
    for _ in range(10 * MOST_PROBES):
        if not waiting.exists():
            return []
        startable = list(_startable(names))
        if not probe():
            return ["a probe was not run"]
        overtaken = Counter({one: overtaken[one] + 1 for one in startable})
        if late := [one for one, count in overtaken.items() if count >= MOST_PROBES]:
            return [f"{MOST_PROBES} probes overtook {kind} {id}" for kind, id in late]
    return [f"{one.kind} {one.id} never became startable" for one in waiting]


def _startable(names):
    """Of each resource, only the first in line."""
    is_due = Q(state="pending", not_before__lte=Now())
    found = Operation.objects.filter(is_due | Q(state="running"), kind__in=names)
    lines, running = defaultdict(list), defaultdict(list)
    for one in found.order_by("-priority", "seq"):
        (running if one.state == "running" else lines)[one.resource or one.id].append(one)
    for place, (first, *_) in lines.items():
        together = [one.kind for one in (first, *running[place])]
        if len(together) <= (kinds.CONCURRENCY if {*together} == {kinds.SHARED} else 1):
            yield first.kind, first.id
