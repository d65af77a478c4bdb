"""What a replay run does with each dead letter."""

import threading
from datetime import timedelta
from functools import partial
from typing import Any

import pytest
from django.db import connection
from django.db.models.functions import Now
from django.test.utils import CaptureQueriesContext

from operations.formats.choices import RunAction
from operations.models import (
    AuditEntry,
    DeadLetter,
    IdempotencyRecord,
    Operation,
    ReplayRun,
)
from operations.operators.bulk_actions import progress
from operations.operators.bulk_actions import runs as bulk_runs
from operations.operators.bulk_actions.letter_filter import parse
from operations.operators.bulk_actions.runs import Pace
from operations.operators.dead_letters import review
from operations.store.controls import kind_controls
from operations.store.ended import dead_letters
from tests.lab.accepting import accept, operator, owner
from tests.lab.waiting import wait_until
from tests.operations.operators.dead_letters.dead import (
    KIND,
    advance,
    dead_letter,
    die,
    many_dead_letters,
    succeed,
)
from tests.operations.operators.dead_letters.runs import counts, notes, start
from tests.operations.store.steps import claim, in_thread

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]


def test_each_letter_is_decided_once_by_two_runs_and_an_operator() -> None:
    """Who comes later skips it."""
    by_hand, by_run = dead_letter(), dead_letter()
    runs = [start(), start(parse({"kind": KIND}))]
    advance(runs[0])
    assert dead_letters.replay(by_hand.pk, by=None)
    for run in runs:
        advance(run)
    assert sorted(counts(run) for run in runs) == [(0, 0, 0, 0, 2), (0, 1, 0, 0, 1)]
    assert {*notes(runs[0]), *notes(runs[1])} == {"It is replayed already."}
    by_run.refresh_from_db()
    assert by_run.state == "replayed"


def test_of_opposite_decisions_at_the_same_moment_one_counts() -> None:
    """The others are told that somebody has decided."""
    operator()
    for _ in range(5):
        letter = dead_letter()
        barrier = threading.Barrier(4)

        def decide(is_replay: bool, letter: DeadLetter, barrier: threading.Barrier) -> bool:
            barrier.wait()
            if is_replay:
                return review.replay(letter, by=operator())
            return review.discard(letter, by=operator(), reason="no") is not None

        threads = [in_thread(partial(decide, n % 2 == 0, letter, barrier)) for n in range(4)]
        for thread, _ in threads:
            thread.join()
        assert sorted(answer for _, (answer,) in threads) == [False, False, False, True]
        assert AuditEntry.objects.filter(subject=f"letter:{letter.pk}").count() == 1


def test_what_should_not_be_replayed_is_skipped_with_the_reason(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The letters stay open. No newer version, which may know more, is running.

    The newer operation on the same resource is of another kind.
    """
    monkeypatch.setattr(progress, "NEWER_VERSION", 0)
    expired, invalid, unknown, outdated = (dead_letter(on=on) for on in ("", "", "", "r"))
    accept("scripted.fifo", publish=False, on="r")
    IdempotencyRecord.objects.filter(operation=expired.operation_id).update(
        expires_at=Now() - timedelta(seconds=1)
    )
    Operation.objects.filter(letters=invalid).update(payload={"script": 5})
    Operation.objects.filter(letters=unknown).update(kind="no.such")
    DeadLetter.objects.filter(pk=unknown.pk).update(kind="no.such")
    run = start()
    assert advance(run, 3).state == "done"
    expected = ["has expired", "is not valid", "does not know", "newer operation"]
    assert len(notes(run)) == 4
    for note, part in zip(notes(run), expected, strict=True):
        assert part in note
    assert set(DeadLetter.objects.values_list("state", flat=True)) == {"open"}
    advance(start(force=True), 3)
    replayed = DeadLetter.objects.filter(state="replayed").values_list("pk", flat=True)
    assert set(replayed) == {expired.pk, outdated.pk}


def test_a_run_waits_once_for_a_newer_version() -> None:
    """And not again for each hundred letters that only such a version knows."""
    many_dead_letters(250, owner(), kind="no.such")
    run = start()
    assert counts(advance(run, 3)) == (250, 0, 0, 0, 0)
    ReplayRun.objects.update(advanced_at=Now() - timedelta(seconds=progress.NEWER_VERSION))
    wait_until(lambda: counts(advance(run)) == (0, 0, 0, 0, 250))


def test_what_is_decided_before_a_letter_of_a_newer_version_stays_decided() -> None:
    """Only the rest waits for that version."""
    many_dead_letters(progress.QUEUED, owner())
    many_dead_letters(5, owner(), kind="no.such")
    run = start(action=RunAction.DISCARD)
    advance(run)
    ReplayRun.objects.update(advanced_at=Now() - timedelta(seconds=1))
    assert counts(advance(run, 3)) == (5, 0, progress.QUEUED, 0, 0)


def test_a_run_outlives_its_letters_and_operations() -> None:
    """They may be pruned while it is paused."""
    for _ in range(2):
        dead_letter()
    run = start(pace=Pace(canary=1, rate=1_000))
    advance(run, 2)
    DeadLetter.objects.all().delete()
    IdempotencyRecord.objects.all().delete()
    Operation.objects.all().delete()
    assert advance(run, 3).state == "done"
    assert counts(run) == (0, 0, 1, 0, 1)
    assert notes(run) == ["Its call has been pruned."]


def test_a_run_ends_though_its_items_are_pruned() -> None:
    """Those that wait, and those that are in progress."""
    for _ in range(3):
        dead_letter()
    run = start(pace=Pace(canary=1, rate=1_000))
    advance(run, 2)
    assert counts(run) == (2, 1, 0, 0, 0)
    run.items.all().delete()
    assert advance(run, 3).state == "done"
    assert counts(run) == (0, 0, 0, 0, 0)


def test_a_letter_that_always_raises_an_error_does_not_stop_the_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It is skipped, and its transaction is rolled back."""
    bad, good = dead_letter(), dead_letter()
    replay = dead_letters.replay

    def broken(letter: int, **options: Any) -> bool:
        done = replay(letter, **options)
        return done if letter == good.pk else 1 // 0 > 0

    monkeypatch.setattr(dead_letters, "replay", broken)
    run = advance(start(), 2)
    assert counts(run) == (0, 1, 0, 0, 1)
    assert notes(run) == ["Unexpected error (see the log): ZeroDivisionError"]
    bad.refresh_from_db()
    assert bad.state == "open"


def test_a_run_that_cannot_go_on_pauses_and_does_not_hold_up_others() -> None:
    """Its filter names a category that this version does not have."""
    dead_letter()
    broken, other = start(), start(parse({"kind": KIND}))
    ReplayRun.objects.filter(pk=broken.pk).update(filter={"category": "gone"})
    advance(other, 2)
    assert counts(other) == (0, 1, 0, 0, 0)
    broken.refresh_from_db()
    assert (broken.state, broken.pause_reason) == (
        "paused",
        "Unexpected error (see the log): InvalidFilter",
    )


def test_a_run_discards() -> None:
    """Each letter with its reason."""
    letters = [dead_letter() for _ in range(2)]
    run = start(parse({"id": str(letters[0].pk)}), RunAction.DISCARD)
    assert advance(run, 3).state == "done"
    assert counts(run) == (0, 0, 1, 0, 0)
    found = DeadLetter.objects.order_by("pk").values_list("state", "reason")
    assert list(found) == [("discarded", "a test"), ("open", "")]


def test_discards_follow_the_rate_of_their_run() -> None:
    """Without effects to undo they put nothing into the queue, which would hold them back."""
    many_dead_letters(3 * progress.QUEUED, owner())
    run = start(action=RunAction.DISCARD, pace=Pace(canary=1, rate=1_000))
    advance(run)  # the canary
    advance(run)
    assert counts(run) == (0, 0, 3 * progress.QUEUED, 0, 0)


def with_effects() -> DeadLetter:
    """A dead operation whose effects a discard has to undo."""
    id = accept("scripted.split", publish=False)
    with claim(id, "scripted.split").fenced():
        pass
    Operation.objects.filter(pk=id).update(state="pending", claimed_by="")
    return die(id, "scripted.split")


def test_a_discard_waits_for_its_compensations() -> None:
    """The canary too, and the run pauses when they are dead."""
    letters = [with_effects() for _ in range(3)]
    run = start(action=RunAction.DISCARD, pace=Pace(canary=2, rate=1_000, failure_limit=0.5))
    advance(run, 3)
    assert counts(run) == (1, 2, 0, 0, 0)
    undoing = Operation.objects.filter(kind="scripted.split.compensate").order_by("seq")
    for compensation in undoing:
        die(compensation.pk, compensation.kind)
    paused = advance(run, 2)
    assert (paused.state, paused.pause_reason) == (
        "paused",
        "2 of 2 discards have failed: the compensations are dead.",
    )
    assert counts(run) == (1, 0, 0, 2, 0)
    bulk_runs.resume(run.pk, operator())
    advance(run)
    last = undoing.get(state="pending")
    undone = claim(last.pk, last.kind)
    with undone.fenced():
        undone.finish()
    assert advance(run, 2).state == "done"
    assert counts(run) == (0, 0, 1, 2, 0)
    assert len(letters) == 3


def test_a_run_puts_no_more_into_the_queue_than_workers_take() -> None:
    """A new operation of the kind waits behind few."""
    many_dead_letters(100, owner())
    run = start()
    advance(run, 2)
    pending = Operation.objects.filter(state="pending").order_by("seq")
    assert pending.count() == progress.QUEUED
    pending.update(sent_at=Now())
    advance(run, 3)
    assert counts(run) == (100 - progress.QUEUED, progress.QUEUED, 0, 0, 0)
    for id in list(pending.values_list("pk", flat=True)):
        succeed(id)
    advance(run)
    assert counts(run)[1:3] == (2 * progress.QUEUED, progress.QUEUED)


def test_a_run_of_a_limited_kind_leaves_room_for_new_operations() -> None:
    """The dispatcher sends its operations in the order of their times, replayed ones too."""
    many_dead_letters(100, owner())
    kind_controls.change(KIND, operator(), "a test", rate=0.1)
    assert counts(advance(start(), 5))[1] == progress.QUEUED


def test_what_is_skipped_does_not_wait_for_the_rate() -> None:
    """One step goes on until it has something to replay, or has no time left."""
    many_dead_letters(50, owner())
    IdempotencyRecord.objects.update(expires_at=Now() - timedelta(seconds=1))
    run = advance(start(pace=Pace(rate=1)), 2)
    assert counts(run) == (0, 0, 0, 0, 50)


@pytest.mark.release
@pytest.mark.new_database
def test_ten_thousand_letters_of_one_resource_are_replayed_in_order() -> None:
    """With few statements for each step, and never more than the window at once."""
    many_dead_letters(10_000, owner(), kind="scripted.fifo", resource="r")
    run = start()
    advance(run)
    assert counts(run) == (10_000, 0, 0, 0, 0)
    wait_until(lambda: advance(run).in_progress == progress.WINDOW)
    assert counts(run) == (10_000 - progress.WINDOW, progress.WINDOW, 0, 0, 0)
    replayed = list(Operation.objects.filter(state="pending").order_by("seq"))
    assert replayed == list(Operation.objects.order_by("seq")[: progress.WINDOW])
    with CaptureQueriesContext(connection) as queries:
        advance(run)
    assert len(queries) < 15


def test_a_replayed_operation_behind_a_dead_one_does_not_hold_the_run() -> None:
    """It waits for a person, and the run for nobody."""
    first = dead_letter("scripted.local", on="r")
    second = accept("scripted.strict", publish=False, on="r")
    dead_letters.replay(first.pk, by=None)
    assert first.operation_id is not None
    succeed(first.operation_id)
    letter = die(second, "scripted.strict")
    third = dead_letter("scripted.local", on="r")
    Operation.objects.filter(letters=third).update(kind="scripted.strict")
    DeadLetter.objects.filter(pk=third.pk).update(kind="scripted.strict")
    run = start(parse({"id": str(third.pk)}))
    assert advance(run, 4).state == "done"
    assert notes(run) == ["It is replayed, but waits for a decision about an earlier dead call."]
    assert letter.state == "open"
