"""What operators pause, cancel and repeat, played on the real code and on a plain list.

A seed decides the steps. After each, the table must have the states of the list.
"""

import json
import math
import random
from collections import Counter
from contextlib import closing
from dataclasses import dataclass, replace
from datetime import timedelta
from fnmatch import fnmatchcase

import pytest
from celery import Celery
from django.db.models import F, Q

from operations import testing
from operations.celery import make_durable
from operations.celery.tasks import declaration
from operations.definitions import registry
from operations.formats.choices import BulkAction, RunAction
from operations.models import Operation, Pause
from operations.operators.bulk_actions import call_filter, progress, run_preview, runs
from operations.operators.bulk_actions.call_filter import Limits
from operations.operators.bulk_actions.letter_filter import LetterFilter
from operations.store.claiming import map_calls
from operations.store.controls import pause_set, pauses
from operations.store.controls.audit import Author
from tests.lab.durable import declare
from tests.operations.operators.controls.pausing import kinds, time_passes
from tests.operations.operators.dead_letters.dead import advance

pytestmark = [
    pytest.mark.release,
    pytest.mark.usefixtures("database", "locks"),
    pytest.mark.new_database,
]

ADA = Author("ada")
PACE = runs.Pace(canary=0, rate=1_000, failure_limit=1)
TASKS = "shop.mail.send", "shop.mail.news", "shop.export"
QUEUES, TENANTS, CUSTOMERS = ("celery", "mail"), ("acme", "globex"), (1, 2)
PAUSABLE = "shop.mail.*", *TASKS, "shop.mail.news shop.export", "--all", "--queue=mail"
#: Time passes in steps of so many hours. Every wait ends between two steps.
STEP, WAITS = 10, (5, 15, 35)


@dataclass
class Call:
    """One row. The times are hours since the start of the test.

    :param number: tells the task what to do. A repeat has that of the call which it repeats
    :param customers: a loop has one for each of its items
    """

    number: int
    task: str
    customers: tuple[int, ...]
    is_loop: bool
    queue: str
    tenant: str
    due: float = 0
    expires: float = math.inf
    state: str = "pending"
    has_started: bool = False
    is_repeated: bool = False
    repeats_a_success: bool = False


@dataclass(frozen=True)
class Filter:
    tasks: tuple[str, ...]
    state: str
    queue: str | None
    tenant: str | None
    customer: int | None

    def matches(self, call):
        return (
            call.task in self.tasks
            and call.state == self.state
            and self.queue in (None, call.queue)
            and self.tenant in (None, call.tenant)
            and (self.customer is None or set(call.customers) == {self.customer})
            and not call.is_repeated
            and not (call.repeats_a_success and self.state == "done")
        )

    def real(self):
        return call_filter.parse(
            [f"celery:{task}" for task in self.tasks],
            {"state": self.state, "queue": self.queue, "scope": self.tenant},
            [f"customer={self.customer}"] if self.customer else [],
        )


def named_by(made_as):
    """The tasks or the queue that a pause covers. Only ``--all`` covers every loop."""
    if made_as.startswith("--"):
        return {*TASKS, "loops"} if made_as == "--all" else {made_as}
    return {task for task in TASKS for name in made_as.split() if fnmatchcase(task, name)}


class Game:
    def __init__(self, app, seed):
        self.random, self.now = random.Random(seed), 0
        self.calls: list[Call] = []
        #: When the pause of all has ended by itself, if no resume of all has followed.
        self.all_ended_at = -math.inf
        #: By what it was made as: what each pause covers, and its end.
        self.pauses: dict[str, tuple[set[str], float]] = {}
        #: By number: what the first attempt does instead of succeeding, in each of the two worlds.
        self.mishaps, self.real_mishaps = {}, {}
        self.ran = []
        self.confirmations = []
        #: How often calls were held, cancelled, repeated and replayed.
        self.seen = Counter()

        def run(task, number, customer):
            self.ran.append(number)
            match self.real_mishaps.pop(number, None):
                case "error":
                    raise ValueError("It is down")
                case "retry":
                    raise task.retry(countdown=WAITS[1] * 3600)

        self.tasks = {name: declare(app, run, name=name, bind=True) for name in TASKS}
        declaration.declare_all(app.tasks)

    def play(self, steps):
        moves = {self.call: 8, self.work: 4, self.wait: 2, self.pause: 2, self.resume: 3}
        moves |= {self.preview: 4, self.confirm: 6, self.replay: 2}
        for move in self.random.choices(list(moves), list(moves.values()), k=steps):
            move()
            self.compare()
        for made_as in list(self.pauses):
            self.resume(made_as)
        for move in (self.wait, self.wait, self.wait, self.wait, self.work) * 2:
            move()
        self.compare()
        pauses.lift_rates()
        assert not Operation.objects.filter(state="pending").exists(), "a call is left"
        self.resume("--all")  # a pause of all that has ended by itself is remembered until then
        assert [*Pause.objects.all(), *pause_set.controls()] == [], "a pause is left"

    def rows(self):
        """The seq, number and state of each row, oldest first."""
        found = Operation.objects.order_by("seq").values_list("seq", "payload", "state")
        return [
            (seq, (payload["args"] or payload["kwargs"]["it"][0])[0], state)
            for seq, payload, state in found
        ]

    def compare(self):
        listed = [(call.number, call.state) for call in self.calls]
        assert [row[1:] for row in self.rows()] == listed, "the states differ"

    def call(self):
        choice, number = self.random.choice, len(self.calls)
        customers = tuple(self.random.choices(CUSTOMERS, k=choice([1, 1, 1, 2])))
        is_loop = len(customers) > 1
        call = Call(number, choice(TASKS), customers, is_loop, choice(QUEUES), choice(TENANTS))
        options = {"queue": call.queue, "scope": call.tenant}
        if hours := choice([0, 0, 0, *WAITS]):
            call.due, options["countdown"] = self.now + hours, hours * 3600
        match choice(["", "", "error", "expires", "" if is_loop else "retry"]):
            case "expires":
                hours += choice([STEP, 4 * STEP]) + (0 if hours else WAITS[0])
                call.expires, options["expires"] = self.now + hours, hours * 3600
            case mishap:
                self.mishaps[number] = self.real_mishaps[number] = mishap
        task, items = self.tasks[call.task], [(number, customer) for customer in customers]
        (task.starmap(items) if is_loop else task.s(*items[0])).apply_async(**options)
        self.calls.append(call)

    def wait(self):
        self.now += STEP
        times = "not_before", "due_at", "run_after", "expires_at"
        Operation.objects.update(**{name: F(name) - timedelta(hours=STEP) for name in times})
        time_passes(timedelta(hours=STEP))
        pauses.lift_rates()
        if "--all" in self.pauses and self.pauses["--all"][1] <= self.now:
            self.all_ended_at = self.pauses["--all"][1]
        self.pauses = {name: each for name, each in self.pauses.items() if each[1] > self.now}
        self.compare_pauses(kinds("list", "--json"))

    def covers(self, names):
        return any(names & covered for covered, _ in self.pauses.values())

    def work(self):
        expected, held = [], 0
        for call in self.calls:
            if call.state == "pending" and call.expires < self.now and not call.has_started:
                call.state = "cancelled"
            if call.state != "pending" or call.due > self.now:
                continue
            if self.covers({call.task, f"--queue={call.queue}", "loops" * call.is_loop}):
                held += 1
                self.seen["held loop" if call.is_loop else "held call"] += 1
                continue
            call.has_started, mishap = True, self.mishaps.pop(call.number, "")
            call.state = {"error": "dead", "retry": "pending"}.get(mishap, "done")
            call.due = self.now + WAITS[1] if mishap == "retry" else call.due
            expected += [call.number] * (1 if mishap else len(call.customers))
        self.ran.clear()
        testing.drain(raise_errors=False)
        assert sorted(self.ran) == sorted(expected), "other calls have run"
        shown = json.loads(kinds("list", "--json"))
        assert sum(each["held"].get("paused", 0) for each in shown) == held, "a count is wrong"

    def pause(self):
        made_as, hours = self.random.choice(PAUSABLE), self.random.choice([0, *WAITS])
        options = [f"--for={hours}h"] * bool(hours)
        options += self.random.choice([[], ["--resume-rate=1000"]])
        if made_as == "--all":
            self.all_ended_at = -math.inf
        self.pauses[made_as] = named_by(made_as), self.now + (hours or math.inf)
        self.compare_pauses(kinds("pause", *made_as.split(), *options, "--reason=r", "--json"))

    def resume(self, made_as=None):
        made_as = made_as or self.random.choice([*PAUSABLE, *list(self.pauses) * 3])
        names = [made_as] if made_as in self.pauses else made_as.split()
        if made_as == "--all" and self.now < self.all_ended_at + 24:
            names, self.all_ended_at = [], -math.inf
        freed = [named_by(name) for name in names if not self.pauses.pop(name, None)]
        self.pauses = {
            name: (left, end)
            for name, (covered, end) in self.pauses.items()
            if (left := covered.difference(*freed))
        }
        self.compare_pauses(kinds("resume", *made_as.split(), "--reason=r", "--json"))

    def compare_pauses(self, output):
        for shown in json.loads(output):
            task = shown["kind"].removeprefix("celery:")
            ends = [end for covered, end in self.pauses.values() if task in covered]
            expected = bool(ends), bool(ends) and max(ends) < math.inf
            real = shown["paused"], bool(shown["paused_until"])
            assert task not in TASKS or real == expected, "the pauses differ"

    def filter(self, state):
        choice = self.random.choice
        tasks = tuple(self.random.sample(TASKS, choice([1, 2, 3, 3])))
        others = (choice([None, None, None, *each]) for each in (QUEUES, TENANTS, CUSTOMERS))
        return Filter(tasks, state, *others)

    def preview(self):
        """The operator may confirm it many steps later."""
        chosen = self.filter(self.random.choice(["pending", "cancelled", "done"]))
        action = BulkAction.CANCEL if chosen.state == "pending" else BulkAction.RUN_AGAIN
        limit = self.random.choice([None, None, 2])
        places = [place for place, call in enumerate(self.calls) if chosen.matches(call)][:limit]
        found, rows = run_preview.preview(action, chosen.real(), Limits(), limit=limit), self.rows()
        assert found.counted == [rows[place][0] for place in places], "the preview differs"
        tenants = Counter(self.calls[place].tenant for place in places)
        assert (found.count, found.scopes) == (len(places), tenants if len(tenants) > 1 else {})
        if places:
            self.confirmations.append((action, chosen, found.counted, places))

    def confirm(self):
        if not self.confirmations:
            return
        action, chosen, counted, places = self.confirmations.pop(0)
        own_kinds = {"loops" if self.calls[n].is_loop else self.calls[n].task for n in places}
        if action == BulkAction.RUN_AGAIN and self.covers(own_kinds):
            return  # the run would wait for the end of the pause
        calls = [self.calls[place] for place in places if chosen.matches(self.calls[place])]
        if not any(self.calls[place].state == chosen.state for place in places):
            with pytest.raises(ValueError, match="No such call"):
                runs.start(action, chosen.real(), ADA, "r", counted=counted)
            return
        run, _ = runs.start(action, chosen.real(), ADA, "r", pace=PACE, counted=counted)
        self.carry_out(run)
        self.seen[str(action)] += len(calls)
        if action == BulkAction.CANCEL:
            assert run.succeeded == len(calls), "a count is wrong"
            for call in calls:
                call.state = "cancelled"
        else:
            # No repeat has run yet, and only a scheduled one counts before it has.
            scheduled = sum(call.due > self.now and not call.has_started for call in calls)
            assert run.succeeded <= scheduled, "a count is wrong"
            order = [number for _, number, _ in self.rows()[len(self.calls) :]]
            assert sorted(order) == sorted(call.number for call in calls), "others are repeated"
            by_number = {call.number: call for call in calls}
            self.calls += [self.repeat(by_number[number]) for number in order]

    def repeat(self, call):
        """The caller's times hold while they lie ahead."""
        new = replace(
            call,
            state="pending",
            due=0 if call.has_started else call.due,
            expires=call.expires if call.expires > self.now else math.inf,
            has_started=False,
            repeats_a_success=call.state == "done",
        )
        call.is_repeated = True
        return new

    def replay(self):
        chosen = self.filter("dead")
        calls = [call for call in self.calls if chosen.matches(call)]
        letters = LetterFilter(calls=chosen.real())
        found = run_preview.preview(RunAction.REPLAY, letters)
        assert found.count - sum(found.skipped.values()) == len(calls), "the preview differs"
        if calls and not found.held:  # the run would wait for the end of a pause
            self.carry_out(runs.start(RunAction.REPLAY, letters, ADA, "r", pace=PACE)[0])
            self.seen["replay"] += len(calls)
            for call in calls:
                call.state = "pending"

    def carry_out(self, run):
        """A run that only waits for its calls to end is stopped, so that the next is a new one."""
        if advance(run, 3).state != "done":
            runs.cancel(run.pk, ADA, "r")


@pytest.fixture
def app(broker, own_kinds, monkeypatch):
    monkeypatch.setattr(registry, "_kinds", {})
    monkeypatch.setattr(progress, "QUEUED", 200)  # no worker takes calls during a run
    with closing(Celery("shop", broker=broker.url, set_as_current=False, fixups=[])) as app:
        app.conf.task_routes = {"shop.mail.*": {"queue": "mail"}}
        make_durable(app, keep_arguments=True)
        yield app


@pytest.mark.parametrize("seed", range(14))
def test_the_table_does_what_the_list_does(app, seed):
    game = Game(app, seed)
    game.play(150)
    assert len(+game.seen) >= 3, "these steps show little"


#: By the model's complaint: what is replaced.
_CONTROLS = {
    "the pauses differ": (pause_set.PauseSet, "expire", lambda *_: None),
    "the preview differs": (map_calls, "over", lambda _: Q(pk=None)),
}


@pytest.mark.parametrize("complaint", _CONTROLS)
def test_control_the_model_notices_a_broken_rule(app, monkeypatch, complaint):
    monkeypatch.setattr(*_CONTROLS[complaint])
    with pytest.raises(AssertionError, match=complaint):
        Game(app, 0).play(150)
