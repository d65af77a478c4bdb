"""Replay runs, step by step. ``test_replay_runs_on_workers`` has them on real processes."""

import threading
from collections.abc import Callable
from typing import Any

import pytest
from django.db.models.functions import Now

from inventory.supplier_dependency import SUPPLIER
from operations.formats.choices import RunAction
from operations.models import (
    AuditEntry,
    DeadLetter,
    Operation,
    ReplayItem,
    ReplayRun,
)
from operations.operators.bulk_actions import holds, pause_causes, progress, runs
from operations.operators.bulk_actions.letter_filter import LetterFilter, parse
from operations.operators.bulk_actions.runs import KeyReused, Pace, WrongState
from operations.store.controls import kind_controls
from tests.lab.accepting import operator, owner
from tests.lab.data_migrations import convert
from tests.lab.waiting import wait_until
from tests.operations.operators.dead_letters.dead import (
    KIND,
    advance,
    dead_letter,
    die,
    many_dead_letters,
    succeed,
)
from tests.operations.operators.dead_letters.runs import FAST, counts, start
from tests.operations.store.steps import in_thread

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]

#: A kind that needs a dependency.
SYNC = "scripted.sync"
BREAKER_IS_OPEN = f"The circuit breaker of {SUPPLIER.name} is open."


@pytest.mark.quick
def test_a_run_replays_its_letters_and_waits_for_their_end() -> None:
    """Then it is done."""
    ids = [dead_letter().operation_id for _ in range(3)]
    run = start()
    advance(run)
    assert counts(run) == (3, 0, 0, 0, 0)
    advance(run)
    assert counts(run) == (0, 3, 0, 0, 0)
    for id in ids:
        assert id is not None
        succeed(id)
    assert advance(run).state == "done"
    assert counts(run) == (0, 0, 3, 0, 0)
    assert AuditEntry.objects.filter(action="letter.replay", author_name="operator").count() == 3


def test_what_dies_again_has_a_new_letter_outside_of_the_run() -> None:
    """So every run ends."""
    letter = dead_letter()
    run = start()
    advance(run, 2)
    assert letter.operation_id is not None
    again = die(letter.operation_id)
    assert advance(run).state == "done"
    assert counts(run) == (0, 0, 0, 1, 0)
    assert (again.state, again.pk > run.last_letter) == ("open", True)


@pytest.mark.quick
def test_until_it_starts_a_cancel_undoes_the_decision(settings: Any) -> None:
    """Nothing has happened to any letter."""
    settings.SEKALI_UNDO_TIME = 600
    dead_letter()
    run = start()
    for _ in range(3):
        progress.advance_runs()
    assert counts(run) == (1, 0, 0, 0, 0)
    runs.cancel(run.pk, operator(), "a mistake")
    assert advance(run, 3).state == "cancelled"
    assert set(DeadLetter.objects.values_list("state", flat=True)) == {"open"}
    with pytest.raises(WrongState, match="is cancelled"):
        runs.resume(run.pk, operator())


@pytest.mark.quick
def test_the_canary_ends_before_more_is_replayed() -> None:
    """The run goes on by itself when enough of them succeed."""
    for _ in range(10):
        dead_letter()
    run = start(pace=Pace(canary=3, rate=1_000, failure_limit=0.5))
    advance(run, 4)
    assert counts(run) == (7, 3, 0, 0, 0)
    pending = Operation.objects.filter(state="pending").values_list("pk", flat=True)
    first, second, third = pending
    die(first)
    succeed(second)
    advance(run, 2)
    assert counts(run) == (7, 1, 1, 1, 0)
    succeed(third)
    advance(run, 2)
    assert counts(run) == (0, 7, 2, 1, 0)


@pytest.mark.quick
def test_a_run_pauses_when_too_many_fail_and_can_go_on() -> None:
    """After a resume only new failures count, and it begins with the canary again."""
    for _ in range(8):
        dead_letter()
    run = start(pace=Pace(canary=2, rate=1_000, failure_limit=0.4))
    advance(run, 2)
    for id in Operation.objects.filter(state="pending").values_list("pk", flat=True):
        die(id)
    paused = advance(run, 3)
    assert (paused.state, paused.pause_reason) == ("paused", "2 of 2 calls are dead again.")
    assert counts(run) == (6, 0, 0, 2, 0)
    runs.resume(run.pk, operator(), rate=500)
    assert advance(run, 2).rate == 500
    assert counts(run) == (4, 2, 0, 2, 0)


def test_a_run_pauses_when_the_breaker_of_a_dependency_opens(
    supplier_fails: Callable[[], None],
) -> None:
    """It says which one."""
    dead_letter(SYNC)
    supplier_fails()
    paused = advance(start(), 2)
    assert (paused.state, paused.pause_reason) == ("paused", BREAKER_IS_OPEN)
    assert counts(paused) == (1, 0, 0, 0, 0)


@pytest.mark.parametrize(
    ("pace", "in_progress"),
    [(Pace(canary=2, rate=1_000), 2), (FAST, progress.QUEUED), (Pace(0, 0.01), 1)],
    ids=["canary", "queue", "rate"],
)
def test_a_run_pauses_also_while_it_may_not_decide(
    supplier_fails: Callable[[], None], pace: Pace, in_progress: int
) -> None:
    """Its canary has not ended, the queue is full, or the rate allows nothing now."""
    many_dead_letters(20, owner(), kind=SYNC)
    run = start(pace=pace)
    advance(run, 2)
    Operation.objects.filter(state="pending").update(sent_at=Now())
    assert counts(advance(run)) == (20 - in_progress, in_progress, 0, 0, 0)
    supplier_fails()
    paused = advance(run)
    assert (paused.state, paused.pause_reason) == ("paused", BREAKER_IS_OPEN)


@pytest.mark.parametrize("state", ["closed", "half-open"])
def test_a_run_goes_on_when_the_breaker_allows_calls(supplier_fails, locks, state):
    """One that a person has paused in the meantime stays paused."""
    run, stopped = (start(LetterFilter(id=(dead_letter(SYNC).pk,))) for _ in range(2))
    supplier_fails()
    for each in (run, stopped):
        assert advance(each, 3).pause_reason == BREAKER_IS_OPEN
    assert "goes on by itself when the breaker" in progress.shortfall(run)
    runs.pause(stopped.pk, operator())
    if state == "closed":
        locks.flush()
    else:
        with locks.client() as client:
            client.hset(f"sekali:dependency:{SUPPLIER.name}", "open_until", 1)
    wait_until(lambda: SUPPLIER.breaker_state().state == state)
    assert (advance(run).state, counts(run)) == ("running", (0, 1, 0, 0, 0))
    assert (advance(stopped).state, counts(stopped)) == ("paused", (1, 0, 0, 0, 0))


def test_a_run_pauses_for_what_is_in_progress(supplier_fails: Callable[[], None]) -> None:
    """Also if the next ones need no dependency: the canary would not end, and nobody knew why."""
    dead_letter(SYNC)
    dead_letter()
    run = start(pace=Pace(canary=1, rate=1_000))
    advance(run, 2)
    supplier_fails()
    assert (advance(run).state, run.pause_reason) == ("paused", BREAKER_IS_OPEN)


def test_what_is_in_progress_does_not_stop_a_run_that_has_room(
    supplier_fails: Callable[[], None],
) -> None:
    """The next ones need no dependency."""
    dead_letter(SYNC)
    dead_letter()
    run = start(pace=Pace(canary=0, rate=0.01))
    advance(run, 2)
    assert counts(run) == (1, 1, 0, 0, 0)
    supplier_fails()
    assert advance(run).state == "running"


def test_a_run_with_nothing_left_to_decide_does_not_pause(
    supplier_fails: Callable[[], None],
) -> None:
    """Nobody need resume it: it ends with its last operation."""
    letter = dead_letter(SYNC)
    run = start()
    advance(run, 2)
    supplier_fails()
    assert advance(run, 2).state == "running"
    assert letter.operation_id is not None
    succeed(letter.operation_id, SYNC)
    assert advance(run, 2).state == "done"


@pytest.mark.parametrize("canary", [0, 1])
def test_a_run_keeps_its_letters_while_their_kind_is_paused(canary: int) -> None:
    """An operator may pause it for some minutes."""
    ids = [dead_letter().operation_id for _ in range(20)]
    run = start(pace=Pace(canary, rate=1_000, failure_limit=1))
    advance(run, 2)
    before = counts(run)
    kind_controls.change(KIND, operator(), "a test", paused=True)
    paused = advance(run)
    assert (paused.state, counts(run)) == ("paused", before)
    assert paused.pause_reason == f"The task {KIND} is paused. Resume it first."
    kind_controls.change(KIND, operator(), "a test", paused=False)
    runs.resume(run.pk, operator())
    while advance(run).state != "done":
        assert run.state == "running", run.pause_reason
        for id in Operation.objects.filter(state="pending").values_list("pk", flat=True):
            succeed(id)
    assert counts(run) == (0, 0, len(ids), 0, 0)


def test_the_rate_holds_a_run_back() -> None:
    """One letter now, and the next after a hundred seconds."""
    for _ in range(3):
        dead_letter()
    run = start(pace=Pace(canary=0, rate=0.01))
    advance(run, 5)
    assert counts(run) == (2, 1, 0, 0, 0)


def test_equal_runs_are_one_run() -> None:
    """Two operators start the same replay at the same moment; another decision is another run."""
    dead_letter()
    barrier = threading.Barrier(8)

    def race() -> tuple[int, bool]:
        barrier.wait()
        run, is_new = runs.start(RunAction.REPLAY, LetterFilter(kind=KIND), operator(), "now")
        return run.pk, is_new

    owner("operator")
    threads = [in_thread(race) for _ in range(8)]
    for thread, _ in threads:
        thread.join()
    answers = [answer for _, (answer,) in threads]
    assert len({run for run, _ in answers}) == 1, answers
    assert sorted(is_new for _, is_new in answers) == [False] * 7 + [True]
    assert start(action=RunAction.DISCARD).pk not in {run for run, _ in answers}


@pytest.mark.parametrize("more", [{}, {"where": "label=a"}])
def test_a_repeated_replay_takes_the_letters_that_have_died_since(more):
    dead_letter(label="a")
    run = advance(start(parse({"kind": KIND, **more})), 2)
    dead_letter(label="a"), dead_letter(label="a"), dead_letter(SYNC)
    assert counts(advance(run, 2)) == (0, 1, 0, 0, 0)
    for _ in range(2):
        assert start(parse({"kind": KIND, **more})) == run
    assert counts(advance(run, 2)) == (0, 3, 0, 0, 0)
    assert AuditEntry.objects.get(action="run.extend").after == {"letters": 2}


@pytest.mark.parametrize(
    "options", [{"limit": 5}, {"idempotency_key": "k"}, {"action": RunAction.DISCARD}]
)
def test_a_limit_a_known_key_and_a_discard_take_no_later_letters(options):
    dead_letter()
    run = start(**options)
    dead_letter()
    assert start(**options) == run
    assert advance(run, 2).total == 1


def test_one_idempotency_key_starts_one_run() -> None:
    """Also after the run has ended. With another decision it is refused."""
    run = start(idempotency_key="k")
    assert advance(run, 2).state == "done"
    assert start(idempotency_key="k").pk == run.pk
    assert start().pk != run.pk
    with pytest.raises(KeyReused):
        start(parse({"kind": KIND}), idempotency_key="k")


def test_a_key_that_found_an_equal_run_stays_with_it() -> None:
    """A late repetition starts nothing new."""
    run = start(idempotency_key="mine")
    assert start(idempotency_key="yours").pk == run.pk
    assert advance(run, 2).state == "done"
    assert start(idempotency_key="yours").pk == run.pk


@pytest.mark.parametrize(
    "options",
    [{"pace": (-1, 1, 1)}, {"pace": (1, 0, 1)}, {"pace": (1, float("nan"), 1)}, {"reason": " "}],
)
def test_a_start_that_makes_no_sense_is_refused(options: dict[str, Any]) -> None:
    """Before anything is stored."""
    with pytest.raises(ValueError, match=r"at least|reason"):
        runs.start(
            RunAction.DISCARD,
            LetterFilter(),
            operator(),
            options.get("reason", "x"),
            pace=Pace(*options.get("pace", (1, 1, 1))),
        )
    with pytest.raises(ValueError, match="Only open"):
        start(parse({"state": "any"}))
    assert not ReplayRun.objects.exists()
    assert not ReplayItem.objects.exists()


@pytest.mark.parametrize(
    ("sentence", "by_earlier_release", "resumes"),
    [
        ("Other words about {}.", {}, True),
        ("Other words about {}.", {"pause_reason": "By ann."}, False),
        ("The kind {} is paused. Resume it first.", {"pause_cause": None}, True),
    ],
)
def test_a_code_says_what_a_paused_run_awaits(monkeypatch, sentence, by_earlier_release, resumes):
    monkeypatch.setitem(pause_causes._SENTENCES, pause_causes.KIND, sentence)
    dead_letter()
    run = start()
    kind_controls.change(KIND, operator(), "a test", paused=True)
    assert advance(run, 2).pause_reason == sentence.format(KIND)
    ReplayRun.objects.update(**by_earlier_release)
    convert("0094_codes_for_sentences")
    run.refresh_from_db()
    assert holds.goes_on_by_itself(run) is resumes
    kind_controls.change(KIND, operator(), "a test", paused=False)
    assert (advance(run).state != "paused") is resumes
