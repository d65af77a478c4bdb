"""Totals over attempts are exact, whatever runs or fails beside, and never fall."""

import threading
import uuid
from collections.abc import Iterator

import pytest
from django.db import DataError, connection, transaction
from django.db.models.functions import Now

from operations.definitions import registry
from operations.formats.choices import Category
from operations.models import Attempt, DeadLetter, LedgerPosition, LedgerTotal
from operations.observability import metrics
from operations.operators.diagnostics.exporter import operation_metrics
from operations.running.attempts.claim import Claim
from operations.store.claiming import claims
from operations.store.ending import settlement
from operations.store.ending.ending_types import Dead, Done, Failure
from operations.store.housekeeping import ledger_totals, prune
from sekali.conf import conf
from tests.lab.accepting import accept, owner
from tests.lab.waiting import PATIENCE, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]

KIND = "scripted.local"
DONE = (KIND, "done", "", "")


def end_one(ending: Done | Dead | None = None) -> uuid.UUID:
    """Accept an operation and end its first attempt."""
    id, kind = accept(publish=False), registry.get(KIND)
    row = claims.claim(id, KIND, claimed_by="n/1.1#a", fifo=False)
    assert row is not None
    settlement.settle(Claim(row, kind).row, ending or Done(None), retention=kind.key_retention)
    return id


def attempts() -> float:
    """How many attempts ended ``done``, by the totals."""
    return ledger_totals.totals()["attempts"][DONE]


@pytest.fixture
def open_attempt() -> Iterator[threading.Event]:
    """An attempt whose transaction commits when the event is set."""
    owner()  # or the transaction would lock the row of a new user
    commit, written = threading.Event(), threading.Event()

    def settle_slowly() -> None:
        try:
            with transaction.atomic():
                end_one()
                written.set()
                commit.wait(PATIENCE)
        finally:
            connection.close()

    thread = threading.Thread(target=settle_slowly)
    thread.start()
    assert written.wait(PATIENCE)
    yield commit
    commit.set()
    thread.join(PATIENCE)


def test_each_attempt_is_in_the_totals_at_once_and_once() -> None:
    """Before it is added up, and after."""
    for number in range(1, 4):
        end_one()
        assert attempts() == number
        ledger_totals.update()
        assert attempts() == number
    assert LedgerTotal.objects.get(name="attempts").value == 3
    totals = ledger_totals.totals()
    assert sum(totals["run_bucket"].values()) == sum(totals["wait_bucket"].values()) == 3


def test_an_attempt_that_commits_after_later_ones_is_counted(open_attempt: threading.Event) -> None:
    """Its id is lower than those that were counted before."""
    end_one()
    ledger_totals.update()
    assert attempts() == 1
    open_attempt.set()
    wait_until(lambda: Attempt.objects.count() == 2)
    assert attempts() == 2
    ledger_totals.update()
    ledger_totals.update()
    assert attempts() == 2
    assert LedgerTotal.objects.get(name="attempts").value == 2


def test_control_without_waiting_for_open_transactions_an_attempt_is_missing(
    open_attempt: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With the check of the running transactions taken out."""
    check = "AND seen_by < pg_snapshot_xmin(pg_current_snapshot())::text::bigint"
    assert check in ledger_totals._NEXT
    monkeypatch.setattr(ledger_totals, "_NEXT", ledger_totals._NEXT.replace(check, ""))
    end_one()
    ledger_totals.update()
    open_attempt.set()
    wait_until(lambda: Attempt.objects.count() == 2)
    assert attempts() == 1


def test_a_failure_between_two_statements_counts_nothing_twice(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The totals and the position change together, or not at all."""
    end_one()
    with monkeypatch.context() as patched, pytest.raises(DataError):
        patched.setattr(ledger_totals, "_MOVE", "SELECT 1 / 0, %(up_to)s, %(ledger)s")
        ledger_totals.update()
    assert attempts() == 1
    ledger_totals.update()
    assert attempts() == 1


def test_several_processes_may_update_at_once() -> None:
    """A batch is added by one of them."""
    for _ in range(30):
        end_one()

    def update() -> None:
        try:
            ledger_totals.update()
        finally:
            connection.close()

    threads = [threading.Thread(target=update) for _ in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(PATIENCE)
    ledger_totals.update()
    assert attempts() == 30
    assert LedgerTotal.objects.get(name="attempts").value == 30


def test_pruning_changes_no_total(monkeypatch: pytest.MonkeyPatch) -> None:
    """Deleted rows stay in the totals."""
    dead = Dead(Failure(Category.BUG, "RuntimeError", "boom", signature="0" * 64))
    end_one(dead)
    end_one()
    end_one()
    before = ledger_totals.totals()
    assert before["dead_letters"] == {(KIND, "bug"): 1}
    monkeypatch.setattr(conf, "SEKALI_OPERATION_RETENTION", 0.001)
    monkeypatch.setattr(prune, "first_id", lambda _: uuid.UUID(int=2**128 - 1))
    with connection.cursor() as cursor:
        cursor.execute("UPDATE operations_idempotencyrecord SET expires_at = created_at")
    assert prune.prune()["operations"] == 2
    assert Attempt.objects.count() == 1  # that of the open dead letter
    assert ledger_totals.totals() == before


def test_no_row_is_pruned_that_is_not_in_the_totals(
    open_attempt: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While an older transaction runs, the rows wait for the next pruning."""
    end_one()
    monkeypatch.setattr(conf, "SEKALI_OPERATION_RETENTION", 0.001)
    monkeypatch.setattr(prune, "first_id", lambda _: uuid.UUID(int=2**128 - 1))
    with connection.cursor() as cursor:
        cursor.execute("UPDATE operations_idempotencyrecord SET expires_at = created_at")
    assert prune.prune()["operations"] == 0
    assert attempts() == 1
    open_attempt.set()


def test_a_restored_database_goes_on_counting() -> None:
    """Its position names a transaction that the new server has not reached."""
    end_one()
    LedgerPosition.objects.create(ledger="operations_attempt", counted=0, seen=10**9, seen_by=2**60)
    ledger_totals.update()
    assert LedgerTotal.objects.get(name="attempts").value == 1
    assert attempts() == 1


def test_messages_without_an_operation_are_counted_together() -> None:
    """Their kind is whatever the sender wrote, and each would become a series for ever."""
    for number in range(3):
        DeadLetter.objects.create(
            kind=f"made-up-{number}",
            category=Category.UNROUTABLE,
            attempts=0,
            signature="0" * 64,
            state="open",
            created_at=Now(),
        )
    assert dict(ledger_totals.totals()["dead_letters"]) == {("", "unroutable"): 3}
    found = {
        sample.labels: sample.value
        for sample in operation_metrics.dead_letters()
        if sample.metric is metrics.DEAD_LETTERS_OPEN and sample.value
    }
    assert found == {("", "unroutable"): 3}
