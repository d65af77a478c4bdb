"""Random orders of what operators, dispatchers and workers do while replay runs go on."""

from collections.abc import Callable
from contextlib import suppress

import pytest
from django.db.models import Count, Q
from hypothesis import HealthCheck, Phase, settings
from hypothesis.stateful import (
    RuleBasedStateMachine,
    invariant,
    rule,
    run_state_machine_as_test,
)
from hypothesis.strategies import booleans, integers, sampled_from

from operations.formats.choices import ItemState, RunAction, RunState
from operations.models import (
    Attempt,
    DeadLetter,
    IdempotencyRecord,
    Operation,
    ReplayItem,
    ReplayRun,
)
from operations.operators.bulk_actions import runs
from operations.operators.bulk_actions.progress import advance_runs
from operations.operators.bulk_actions.runs import Pace, WrongState
from operations.operators.dead_letters import review
from tests.lab.accepting import operator
from tests.operations.operators.dead_letters.dead import dead_letter, die, succeed
from tests.operations.operators.dead_letters.runs import start

pytestmark = [pytest.mark.release, pytest.mark.usefixtures("database")]

ENDED = {RunState.DONE, RunState.CANCELLED}
CARRIED_OUT = ~Q(state__in=[ItemState.WAITING, ItemState.SKIPPED])


class Runs(RuleBasedStateMachine):
    """Several runs at once, over the same dead letters."""

    def __init__(self) -> None:
        super().__init__()
        for model in (ReplayRun, Attempt, DeadLetter, IdempotencyRecord, Operation):
            model.objects.all().delete()
        self.ended: dict[int, str] = {}
        self.decided: dict[int, str] = {}

    @rule()
    def operations_die(self) -> None:
        for _ in range(3):
            dead_letter()

    @rule(action=sampled_from([RunAction.REPLAY, RunAction.REPLAY, RunAction.DISCARD]))
    def start(self, action: RunAction) -> None:
        start(action=action, pace=Pace(canary=1, rate=1_000, failure_limit=0.5))
        ReplayRun.objects.update(starts_at="2000-01-01T00:00:00Z")

    @rule(change=sampled_from([runs.pause, runs.resume, runs.cancel]))
    def change(self, change: Callable[..., object]) -> None:
        for id in ReplayRun.objects.order_by("-pk").values_list("pk", flat=True)[:1]:
            with suppress(WrongState):
                change(id, operator(), "")

    @rule()
    def somebody_decides_about_one(self) -> None:
        for letter in DeadLetter.objects.filter(state="open")[:1]:
            assert review.replay(letter, by=operator())

    @rule()
    def dispatch(self) -> None:
        advance_runs()

    @rule(number=integers(0, 3), well=booleans())
    def attempt(self, number: int, well: bool) -> None:
        waiting = Operation.objects.filter(state="pending").order_by("seq")
        for id in waiting.values_list("pk", flat=True)[number : number + 1]:
            (succeed if well else die)(id)

    @invariant()
    def all_is_well(self) -> None:
        for run in ReplayRun.objects.annotate(items_made=Count("items")):
            assert run.total == run.items_made, "the counters are not those of the items"
            assert self.ended.get(run.pk, run.state) == run.state, "an end was not final"
            if run.state in ENDED:
                self.ended[run.pk] = run.state
            if run.state == RunState.DONE:
                assert run.waiting == run.in_progress == 0, "a run ended too early"
            if run.action == RunAction.REPLAY and run.succeeded + run.failed < run.canary:
                assert run.succeeded + run.failed + run.in_progress <= run.canary, "no canary"
        twice = ReplayItem.objects.filter(CARRIED_OUT).values("letter").annotate(runs=Count("pk"))
        assert not twice.filter(runs__gt=1).exists(), "two runs decided about one dead letter"
        for letter, state in DeadLetter.objects.exclude(state="open").values_list("pk", "state"):
            assert self.decided.setdefault(letter, state) == state, "a decision was changed"
        dead = Operation.objects.filter(state="dead").count()
        assert dead == DeadLetter.objects.filter(state="open").count(), "nobody need act"

    def teardown(self) -> None:
        """Every run ends when its operations do, and nobody stops it."""
        for _ in range(50):
            paused = ReplayRun.objects.filter(state=RunState.PAUSED)
            for id in paused.values_list("pk", flat=True):
                runs.resume(id, operator())
            if not ReplayRun.objects.exclude(state__in=ENDED).exists():
                break
            advance_runs()
            for operation in Operation.objects.filter(state="pending"):
                succeed(operation.pk)
        else:
            raise AssertionError("some run never ends")
        self.all_is_well()


@pytest.mark.new_database
def test_every_order_of_decisions_ends_well() -> None:
    run_state_machine_as_test(
        Runs,
        settings=settings(
            max_examples=20,
            stateful_step_count=30,
            deadline=None,
            derandomize=True,
            database=None,
            phases=[Phase.generate],  # to reduce an example takes minutes
            suppress_health_check=list(HealthCheck),
        ),
    )
