"""What a decision about a dead operation does to those that it blocked."""

import pytest
from django.db import connection, transaction
from django.db.models.functions import Now

from operations.models import Operation
from operations.operators.dead_letters import review
from operations.store.claiming import next_up
from operations.store.controls import kind_controls
from operations.store.controls.audit import Author
from operations.store.ended import dead_letters
from operations.store.ending import cancellation, deferral, settlement
from operations.store.ending.ending_types import Done, Retry
from operations.store.waiting import unknown_kinds
from tests.lab.accepting import operator, owner
from tests.lab.waiting import wait_until
from tests.operations.running.attempts.running import elsewhere
from tests.operations.store.steps import FAILURE, RETENTION
from tests.operations.store.strict_kind import (
    KIND,
    SPLIT,
    accept_one,
    claim,
    discard,
    due,
    kill,
    letter_of,
)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]


def test_the_replayed_one_runs_first_and_its_end_wakes_the_next() -> None:
    """Also after a retry."""
    first, second = accept_one(), accept_one()
    kill(first)
    assert due() == []
    assert review.replay(letter_of(first), by=operator())
    assert due() == [first]
    row = claim(first)
    assert row is not None
    assert claim(second) is None
    woken = settlement.settle(row, Retry(FAILURE, 0), retention=RETENTION)
    assert [envelope.id for envelope in woken] == [first]
    assert claim(second) is None
    again = claim(first)
    assert again is not None
    woken = settlement.settle(again, Done(None), retention=RETENTION)
    assert [envelope.id for envelope in woken] == [second]


def test_a_client_may_cancel_a_blocked_one() -> None:
    """The next one stays blocked."""
    first, second, third = accept_one(), accept_one(), accept_one()
    kill(first)
    cancelled = cancellation.cancel(second, owner=owner(), versions=None)
    assert cancelled is not None
    assert cancelled[1] == []
    assert discard(first) == "discarded"
    assert due() == [third]


def test_only_the_last_decision_lets_the_next_one_run() -> None:
    """With two dead ones before it."""
    first, second, third = accept_one(), accept_one(), accept_one()
    Operation.objects.filter(pk=second).update(deferred_since="2020-01-01T00:00:00Z")
    unknown_kinds.give_up("", second)
    kill(first)
    assert due() == []
    assert discard(first) == "discarded"
    assert due() == []
    assert discard(second) == "discarded"
    assert due() == [third]


def test_a_compensation_blocks_them_until_it_is_done() -> None:
    """The compensation was accepted later, and runs before them."""
    first, second = accept_one(SPLIT), accept_one(SPLIT)
    Operation.objects.filter(pk=first).update(effects_began=True)
    kill(first, SPLIT)
    assert discard(first) == "discarding"
    (undo,) = due()
    compensation = f"{SPLIT}.compensate"
    assert Operation.objects.get(pk=undo).kind == compensation
    row = claim(undo, compensation)
    assert row is not None
    assert claim(second, SPLIT) is None
    with transaction.atomic():
        dead_letters.finish_discard(first, retention=RETENTION)
        woken = settlement.settle(row, Done(None), retention=RETENTION)
    assert [envelope.id for envelope in woken] == [second]


def test_one_that_is_parked_just_before_the_decision_commits_is_woken() -> None:
    first, second = accept_one(), accept_one()
    kill(first)
    with transaction.atomic():
        assert discard(first) == "discarded"
        assert elsewhere(lambda: deferral.set_aside(second, KIND)) is not None
    assert due() == [second]


def test_a_row_that_was_locked_during_the_decision_is_found_by_the_sweep() -> None:
    """The decision skips the locked row."""
    first, second = accept_one(), accept_one()
    kill(first)
    assert due() == []
    other = connection.copy()
    try:
        with other.cursor() as cursor:
            cursor.execute("BEGIN")
            cursor.execute("SELECT FROM operations_operation WHERE id = %s FOR UPDATE", [second])
            assert discard(first) == "discarded"
    finally:
        other.close()
    assert due() == []
    wait_until(lambda: next_up.sweep() is None and due() == [second])


@pytest.mark.parametrize("held", ["paused", "max_running"])
def test_one_of_a_held_kind_becomes_due_instead_of_being_woken(held: str) -> None:
    """The dispatcher wakes a worker as soon as the controls allow."""
    first, second = accept_one(), accept_one()
    kill(first)
    assert due() == []
    assert review.replay(letter_of(first), by=operator())
    row = claim(first)
    assert row is not None
    author = Author("tester", owner())
    assert claim(accept_one(on="elsewhere"))
    kind_controls.change(KIND, author, "slower", **{held: True if held == "paused" else 1})
    assert settlement.settle(row, Done(None), retention=RETENTION) == []
    assert Operation.objects.filter(
        pk=second, sent_at=None, parked=False, due_at__lte=Now()
    ).exists()
