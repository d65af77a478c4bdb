"""The rule for what starts next, written in Python and compared with the database."""

import math
from collections import Counter, defaultdict
from dataclasses import dataclass
from datetime import timedelta

import psycopg
import pytest
from django.db import connection
from django.db.models import F
from django.db.models.functions import Now
from hypothesis import HealthCheck, settings
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)
from hypothesis.strategies import booleans, fixed_dictionaries, integers, lists, sampled_from

from operations import operation
from operations.definitions import registry
from operations.engine.attempts.executor import Executor
from operations.engine.attempts.session import Session
from operations.engine.store.batch_candidates import BatchCandidates
from operations.models import Operation, RateStart, ThrottledKey
from operations.store.accepting import acceptance
from operations.store.claiming import claims, next_up, rates
from operations.store.controls import kind_controls
from operations.store.ending import deferral, rescue, settlement
from operations.store.ending.cancellation import request_cancel
from operations.store.ending.ending_types import Defer, Done, Retry
from operations.store.waiting import expiry, outbox
from tests.lab.accepting import operator
from tests.operations.store.steps import FAILURE, RETENTION, pull

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]

DAY = timedelta(days=1)
KINDS = {
    "m.alone": {},
    "m.shared": {"concurrency": 2},
    "m.fifo": {"order": "fifo"},
    "m.unique": {"unique": "{on}"},
    "m.rated": {"rate": "2/h", "rate_key": "{on}"},
    "m.metered": {"rate": "2/h"},
    "m.debounced": {"unique": "all", "debounce": DAY, "max_delay": 2 * DAY},
    "m.plain": {},  # never has a resource
}
RATED = ("m.rated", "m.metered")
BATCH = 4
DECLARED = {}
JOIN = "SELECT FROM operations_operation WHERE id = %s FOR KEY SHARE"
NUMBER = integers(0, 20)
CALL = {
    "kind": sampled_from(list(KINDS)),
    "on": sampled_from(["r", "r", "r", "s", ""]),
    "priority": sampled_from([0, 0, 5]),
    "scope": sampled_from(["a", "b"]),
    "later": sampled_from([False, False, False, True]),
}


@dataclass
class Job:
    id: object
    kind: str
    resource: str
    priority: int
    scope: str
    state: str  # scheduled, due, retrying, running or ended
    has_begun: bool = False
    is_past_max_delay: bool = False
    was_run_now: bool = False
    #: A worker has come for it while a caller's transaction was open.
    is_closed: bool = False

    @property
    def rate_key(self):
        return self.kind, self.resource if self.kind == "m.rated" else ""

    @property
    def concurrency(self):
        return KINDS[self.kind].get("concurrency", 1)


class Model:
    def __init__(self):
        self.jobs = []  # oldest first
        self.paused = set()
        self.starts = Counter()  # by rate key, in this period

    def having(self, *states):
        return [job for job in self.jobs if job.state in states]

    def has_room(self, job):
        return job.kind not in RATED or self.starts[job.rate_key] < 2

    def keeps_its_place(self, job):
        """The key of a rate is looked at only when a worker tries one of its operations."""
        if job.kind == "m.rated":
            return not Operation.objects.get(pk=job.id).throttled
        return self.has_room(job)

    def to_merge_into(self, kind, on, scope, priority=0, later=False):
        """Of several calls, the oldest one whose start need not move is chosen."""
        waiting = self.having("scheduled", "due")
        for job in sorted(waiting, key=lambda job: job.state != "due" and not later):
            serves = job.resource == on and job.priority >= priority
            same = kind == "m.debounced" or (kind == "m.unique" and serves)
            same = same and not job.is_closed
            if same and (job.kind, job.scope) == (kind, scope) and not job.has_begun:
                return job
        return None

    def may_start(self, job):
        if job.state != "due" or job.kind in self.paused:
            return False
        if not self.has_room(job):
            return False
        if not job.resource:
            return True
        line = [each for each in self.having("due", "retrying") if each.resource == job.resource]
        line.sort(key=lambda each: -each.priority)
        contenders = [
            each
            for each in line
            if each.state == "due"
            and each.kind not in self.paused
            and (each is job or self.keeps_its_place(each))
            and (each.kind != "m.fifo" or each is line[0])
        ]
        if job not in contenders:
            return False
        together = [each for each in self.having("running") if each.resource == job.resource]
        together += contenders[: contenders.index(job) + 1]
        return len(together) <= min(each.concurrency for each in together)


class NextUp(RuleBasedStateMachine):
    url = ""

    def __init__(self):
        super().__init__()
        with connection.cursor() as cursor:
            for table in ("attempt", "operation", "kindcontrol", "ratestart", "throttledkey"):
                cursor.execute(f"DELETE FROM operations_{table}")
        next_up.served.clear()
        self.model, self.claims = Model(), {}

    def pick(self, number, *states):
        jobs = self.model.having(*states)
        return jobs[number % len(jobs)]

    @initialize(calls=lists(fixed_dictionaries(CALL), min_size=4, max_size=8))
    def begin_with_a_backlog(self, calls):
        for call in calls:
            self.enqueue(**call)

    @rule(**CALL)
    def enqueue_any(self, **call):
        self.enqueue(**call)

    def enqueue(self, kind, on, priority=0, scope="a", later=False):
        on = "" if kind == "m.plain" else on
        options = {"priority": priority, "scope": scope, "run_after": DAY if later else None}
        id = DECLARED[kind].using(**options).enqueue(on).id
        job = self.model.to_merge_into(kind, on, scope, priority, later)
        if job is None:
            assert id not in [job.id for job in self.model.jobs]
            state = "scheduled" if later or kind == "m.debounced" else "due"
            self.model.jobs.append(Job(id, kind, on, priority * (kind != "m.fifo"), scope, state))
            return
        assert id == job.id
        if kind == "m.debounced":
            job.resource, job.priority = on, priority
            is_due = job.is_past_max_delay or (job.was_run_now and job.state == "due")
            job.state = "due" if is_due and not later else "scheduled"
        elif not later:
            job.state = "due"

    @rule(on=CALL["on"], priority=CALL["priority"], max_delay_has_passed=booleans())
    def debounce(self, on, priority, max_delay_has_passed):
        job = self.model.to_merge_into("m.debounced", "", "a")
        if job and max_delay_has_passed:
            Operation.objects.filter(pk=job.id).update(created_at=F("created_at") - 2 * DAY)
            job.is_past_max_delay = True
        self.enqueue("m.debounced", on, priority)
        self.deliver(job or self.model.jobs[-1])

    @precondition(lambda self: self.model.having("due", "retrying", "scheduled"))
    @rule(number=NUMBER)
    def deliver_any_message(self, number):
        self.deliver(self.pick(number, "due", "retrying", "scheduled"))

    def deliver(self, job):
        if job.kind == "m.rated" and Operation.objects.get(pk=job.id).throttled:
            return  # it has no message, and only the dispatcher gives it one
        row = claims.claim(job.id, job.kind, claimed_by="w", fifo=registry.get(job.kind).fifo)
        assert (row is not None) == self.model.may_start(job), "the claim disagrees"
        if row is None:
            deferral.set_aside(job.id, job.kind)
        else:
            self.start(job, row)

    def start(self, job, row):
        assert claims.drop_unique_key(row)
        assert (row.resource, row.payload["on"]) == (job.resource,) * 2, "other arguments"
        job.state, job.has_begun, self.claims[job.id] = "running", True, row
        self.model.starts[job.rate_key] += job.kind in RATED
        if job.kind in RATED:  # its kind may be held now, and so have given up places
            next_up.sweep()

    @rule(kind=sampled_from(RATED), on=CALL["on"])
    def meet_a_held_lease(self, kind, on):
        """The handler does not start, so the claim does not count against the rate."""
        self.enqueue(kind, on)
        job = self.model.jobs[-1]
        if self.model.may_start(job):
            row = claims.claim(job.id, kind, claimed_by="w", fifo=False)
            rates.refund(row)
            deferral.defer(row, Defer(0, "Other code holds the lease.", began=False))

    @rule(on=CALL["on"])
    def meet_an_open_caller(self, on):
        """It waits for that caller only, and later ones get an operation of their own."""
        self.enqueue("m.unique", on)
        job = self.model.to_merge_into("m.unique", on, "a")
        if self.model.may_start(job):
            with psycopg.connect(self.url) as caller:
                caller.execute(JOIN, [job.id])
                row = claims.claim(job.id, job.kind, claimed_by="w", fifo=False)
                assert not claims.drop_unique_key(row)
                deferral.defer(row, Defer(0, "A transaction is open.", began=False))
            job.is_closed = True
            self.enqueue("m.unique", on)

    @precondition(lambda self: self.model.having("running"))
    @rule(number=NUMBER, fails=booleans())
    def settle(self, number, fails):
        job = self.pick(number, "running")
        ending = Retry(FAILURE, 3600) if fails else Done(None)
        settlement.settle(self.claims[job.id], ending, retention=RETENTION)
        job.state = "retrying" if fails else "ended"

    @precondition(lambda self: self.model.having("retrying", "scheduled"))
    @rule(number=NUMBER)
    def its_time_comes(self, number):
        job = self.pick(number, "retrying", "scheduled")
        outbox.run_now([job.id])
        job.state, job.was_run_now = "due", True

    @precondition(lambda self: self.model.having("due", "scheduled"))
    @rule(number=NUMBER)
    def cancel(self, number):
        job = self.pick(number, "due", "scheduled")
        if not job.has_begun:
            request_cancel([job.id])
            job.state = "ended"

    @precondition(lambda self: self.model.having("due", "scheduled", "retrying"))
    @rule(number=NUMBER)
    def its_deadline_passes(self, number):
        job = self.pick(number, "due", "scheduled", "retrying")
        Operation.objects.filter(pk=job.id).update(expires_at=Now())
        assert expiry.expire() == (not job.has_begun)
        job.state = job.state if job.has_begun else "ended"

    @precondition(lambda self: self.model.starts.total())
    @rule()
    def a_period_passes(self):
        RateStart.objects.update(until=Now())
        self.model.starts.clear()
        next_up.sweep()

    @rule(kind=sampled_from(list(KINDS)))
    def pause_or_resume(self, kind):
        self.model.paused ^= {kind}
        kind_controls.change(kind, operator(), "a test", paused=kind in self.model.paused)
        next_up.sweep()

    @rule(kind=CALL["kind"])
    def pull_any(self, kind):
        self.pull_one(kind)

    def pull_one(self, kind):
        """A worker claims one of the highest priority that can start, if there is any."""
        ThrottledKey.objects.update(due_at=Now())
        rates.unthrottle([registry.get(kind)])
        ThrottledKey.objects.update(due_at=Now() + DAY)  # or a slow worker's look would free more
        hidden = set(Operation.objects.filter(throttled=True).values_list("id", flat=True))
        startable = {
            job.id: job
            for job in self.model.jobs
            if job.kind == kind and job.id not in hidden and self.model.may_start(job)
        }
        row = pull(kind)
        assert row is None or row.id in startable, "it cannot start"
        chosen = [startable[row.id]] if row else []
        priorities = sorted(job.priority for job in startable.values())
        assert [job.priority for job in chosen] == priorities[-1:], "it is not the next"
        if row:
            self.start(*chosen, row)
        return chosen[0] if chosen else None

    @rule(kind=sampled_from(RATED), on=CALL["on"])
    def exceed_a_rate(self, kind, on):
        for priority in (0, 0, 5):
            self.enqueue(kind, on, priority)
        for job in self.model.jobs[-3:]:
            self.deliver(job)
        while self.pull_one(kind):
            pass

    @rule(scopes=lists(sampled_from("abc"), min_size=3, max_size=5))
    def lanes_take_turns(self, scopes):
        """Within a priority, no lane has its next turn before all others have had theirs."""
        for scope in scopes:
            (handle,) = DECLARED["m.plain"].using(scope=scope).enqueue_many([{"on": ""}])
            self.model.jobs.append(Job(handle.id, "m.plain", "", 0, scope, "due"))
        burst, served, last, turns = self.model.jobs[-len(scopes) :], Counter(), {}, []
        while job := self.pull_one("m.plain"):
            lane, age = (job.priority, job.scope), self.model.jobs.index(job)
            assert age > last.get(lane, -1), "a lane is out of order"
            last[lane] = age
            turns.append((-job.priority, served[lane]))
            served[lane] += 1
        assert turns == sorted(turns), "a lane was passed over"
        request_cancel([job.id for job in burst if not job.has_begun])
        for job in burst:  # or the other rules would pick little else
            if job.has_begun:
                settlement.settle(self.claims[job.id], Done(None), retention=RETENTION)
            job.state = "ended"

    @invariant()
    def nothing_that_may_start_is_parked(self):
        parked = set(Operation.objects.filter(parked=True).values_list("id", flat=True))
        startable = {job.id for job in self.model.jobs if self.model.may_start(job)}
        assert not parked & startable, "it stays parked"


@dataclass
class Item:
    id: object
    scope: str
    priority: int
    is_poisoned: bool
    state: str = "pending"
    has_waited: bool = False
    has_begun: bool = False
    most: int = BATCH
    attempts: int = 0


class Batches(RuleBasedStateMachine):
    """The same for a kind that takes batches. A failure or a loss alone makes an item dead."""

    def __init__(self):
        super().__init__()
        with connection.cursor() as cursor:
            for table in ("deadletter", "attempt", "operation", "kindcontrol"):
                cursor.execute(f"DELETE FROM operations_{table}")
        self.job, self.items, self.running, self.is_paused = DECLARED["m.batch"], {}, [], False

    def pending(self):
        waiting = (item for item in self.items.values() if item.state == "pending")
        return sorted(waiting, key=lambda item: -item.priority)

    def startable(self):
        alike = defaultdict(list)
        for item in () if self.is_paused else self.pending():
            alike[item.scope, item.most].append(item)
        return [
            items[:most]
            for (_, most), items in alike.items()
            if len(items) >= most or any(item.has_waited for item in items)
        ]

    @rule(
        scope=CALL["scope"],
        priority=CALL["priority"],
        poisons=lists(sampled_from([False, False, True]), min_size=2, max_size=5),
    )
    def enqueue(self, scope, priority, poisons):
        handles = self.job.using(scope=scope, priority=priority).enqueue_many(poisons)
        for handle, is_poisoned in zip(handles, poisons, strict=True):
            self.items[handle.id] = Item(handle.id, scope, priority, is_poisoned)
        self.claim()

    @precondition(pending)
    @rule(number=NUMBER, event=sampled_from(["waits", "waits", "expires", "is cancelled"]))
    def an_item(self, number, event):
        item = self.pending()[number % len(self.pending())]
        row = Operation.objects.filter(pk=item.id)
        if event == "waits":
            item.has_waited = bool(row.update(not_before=Now() - DAY))
        elif not item.has_begun:
            row.update(expires_at=Now()) if event == "expires" else request_cancel([item.id])
            item.state = "cancelled"
            expiry.expire()

    @rule()
    def claim_during_a_pause(self):
        for self.is_paused in (True, False):
            kind_controls.change("m.batch", operator(), "a test", paused=self.is_paused)
            self.claim()

    def claim(self):
        executor, startable = Executor("w/1", Session()), self.startable()
        claim = executor.claim(BatchCandidates(self.job.kind), self.job.kind, None)
        assert bool(claim) == bool(startable), "the claim disagrees"
        if claim:
            batch = [self.items[row.id] for row in claim.row.items]
            assert batch in startable, "it is another batch"
            assert batch[0].priority == max(first.priority for first, *_ in startable)
            for item in batch:
                item.state, item.attempts = "running", item.attempts + 1
                item.has_begun = item.has_waited = True
            self.running.append((executor, claim, batch))

    @precondition(lambda self: self.running)
    @rule(number=NUMBER, is_lost=sampled_from([False, False, True]))
    def run(self, number, is_lost):
        """A worker that was taken for lost still runs the handler, and must commit nothing."""
        executor, claim, batch = self.running.pop(number % len(self.running))
        if is_lost:
            rescue.rescue_claims_of(executor.claimed_by)
        executor.attempt(claim)
        has_failed = is_lost or any(item.is_poisoned for item in batch)
        for item in batch:
            if has_failed and len(batch) > 1:
                item.state, item.attempts, item.most = "pending", 0, math.ceil(len(batch) / 2)
            else:
                item.state = "dead" if has_failed else "done"
        self.claim()

    @invariant()
    def only_a_failure_alone_counts(self):
        found = set(Operation.objects.values_list("id", "state", "attempts"))
        expected = {(item.id, item.state, item.attempts) for item in self.items.values()}
        assert found == expected, "an item has another state"


@pytest.fixture
def batch_kind(settings, locks):
    def handler(poisons: list[bool]) -> None:
        assert not any(poisons)

    settings.SEKALI_MAX_LOSSES = 1
    options = {"batch": BATCH, "batch_wait": 3600, "max_retries": 0, "time_limit": 600}
    DECLARED["m.batch"] = operation("m.batch", **options)(handler)


@pytest.fixture
def run_machine(database, broker, monkeypatch):
    def handler(on: str) -> None: ...

    for name, options in KINDS.items():
        DECLARED[name] = operation(name, resource="{on}", **options)(handler)
    monkeypatch.setattr(NextUp, "url", database)
    # The model has no clock, and a slow machine must not change the result.
    monkeypatch.setattr(next_up, "PLACE_KEPT", 24 * 3600)
    return lambda examples, machine=NextUp: run_state_machine_as_test(
        machine,
        settings=settings(
            max_examples=examples,
            stateful_step_count=25,
            derandomize=True,
            database=None,
            deadline=None,
            report_multiple_bugs=False,
            phases=["generate"],
            suppress_health_check=list(HealthCheck),
        ),
    )


@pytest.mark.parametrize("examples", [4, pytest.param(70, marks=pytest.mark.release)])
def test_the_database_follows_the_model(run_machine, examples):
    run_machine(examples)


@pytest.mark.parametrize("examples", [2, pytest.param(20, marks=pytest.mark.release)])
def test_batches_follow_the_model(run_machine, batch_kind, examples):
    run_machine(examples, Batches)


@pytest.mark.usefixtures("run_machine", "batch_kind")
def test_control_the_model_notices_a_loss_that_counts_against_a_whole_batch(monkeypatch):
    monkeypatch.setattr(rescue, "RESCUE", rescue.RESCUE.replace("batch_size > 1", "false"))
    machine = Batches()
    machine.enqueue("a", 0, [False] * BATCH)
    machine.run(0, is_lost=False)
    machine.only_a_failure_alone_counts()
    machine.enqueue("a", 0, [False] * BATCH)
    with pytest.raises(AssertionError, match="the claim disagrees"):
        machine.run(0, is_lost=True)


def _free_a_resource(machine):
    for _ in range(2):
        machine.enqueue("m.alone", "r")
        machine.deliver_any_message(0)
    machine.settle(0, fails=False)
    machine.nothing_that_may_start_is_parked()


def _debounce(machine):
    for on in "rs":
        machine.debounce(on, 0, max_delay_has_passed=True)


def _hold_a_lease(machine):
    for _ in range(2):
        machine.meet_a_held_lease("m.metered", "")
    machine.pull_one("m.metered")


class _Forgetful(dict):
    def __setitem__(self, _kind, _lane): ...


_IGNORES_MAX_DELAY = acceptance.DEBOUNCE.replace("%(max_delay)s::float8", "1e9")
#: By the model's complaint: what is replaced, and the steps that show it.
_CONTROLS = {
    "it stays parked": (next_up, "wake", lambda *_, **__: [], _free_a_resource),
    "a lane was passed over": (
        next_up,
        "served",
        _Forgetful(),
        lambda machine: machine.lanes_take_turns("aab"),
    ),
    "the claim disagrees": (acceptance, "DEBOUNCE", _IGNORES_MAX_DELAY, _debounce),
    "it is not the next": (rates, "refund", lambda _: None, _hold_a_lease),
}


@pytest.mark.usefixtures("run_machine")
@pytest.mark.parametrize("complaint", _CONTROLS)
def test_control_the_model_notices_a_broken_rule(monkeypatch, complaint):
    *breakage, play = _CONTROLS[complaint]
    play(NextUp())
    monkeypatch.setattr(*breakage)
    with pytest.raises(AssertionError, match=complaint):
        play(NextUp())
