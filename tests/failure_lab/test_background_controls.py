"""Negative controls for ticks, batches and crashes: an invariant holds until its guard is gone."""

import threading
from contextlib import nullcontext
from datetime import timedelta
from types import SimpleNamespace
from unittest import mock

import pytest
from django.db import OperationalError

from operations import operation, testing
from operations.calling import schedules
from operations.calling.schedules import declared, ticks
from operations.definitions import registry
from operations.engine import enqueueing
from operations.models import Operation, Schedule
from operations.store.accepting import acceptance
from operations.store.database import execute
from operations.store.ending import rescue
from tests.failure_lab import background_work, checker
from tests.failure_lab.background_work import TICK, BulkCaller
from tests.failure_lab.bad_jobs import CULPRIT
from tests.lab.accepting import accept
from tests.operations.store.steps import claim

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]

DAY = timedelta(days=1)
NO_TRANSACTION = SimpleNamespace(atomic=nullcontext)


def found(invariant, **witnesses):
    assert invariant in checker.INVARIANTS
    evidence = checker.Evidence([], [], 0, [], [], [], {}, 0, **witnesses)
    return list(invariant(evidence))


def wrong_ticks():
    return found(checker.every_tick_is_one_operation, ticks=background_work.served_ticks())


@pytest.fixture
def scheduler(db):
    """Its only schedule is due."""
    operation(TICK, every=DAY)(lambda: None)
    scheduler = schedules.Scheduler()
    scheduler.tick()
    scheduler._timetables = {TICK: scheduler._timetables[TICK]}
    scheduler._next_declaration = float("inf")
    row = Schedule.objects.get(name=TICK)
    row.next_at -= DAY
    row.save()
    execute(background_work._WITNESS, {})
    return scheduler


def test_half_a_tick_is_found(scheduler, monkeypatch):
    def die_before_the_commit():
        with pytest.raises(SystemExit):
            scheduler.tick()
        return wrong_ticks()

    monkeypatch.setattr(ticks, "record", mock.Mock(side_effect=SystemExit))
    assert die_before_the_commit() == []
    monkeypatch.setattr(ticks, "read_committed", nullcontext)
    assert die_before_the_commit() == ["1 operations for 0 ticks"]


def test_a_repeated_tick_is_found(scheduler, monkeypatch):
    monkeypatch.setattr(schedules.Timetable, "next_after", lambda _self, _now, previous: previous)
    scheduler.tick()
    assert wrong_ticks() == []
    scheduler.tick()
    assert wrong_ticks() == ["2 operations for 1 ticks"]


def test_an_early_tick_is_found(scheduler, monkeypatch):
    def fire_as_a_dispatcher_that_also_saw_it_due():
        scheduler._fire(TICK, scheduler._timetables[TICK])
        return wrong_ticks()

    scheduler.tick()
    assert fire_as_a_dispatcher_that_also_saw_it_due() == []
    unchecked = declared._TAKE.replace("next_at <= statement_timestamp()", "true")
    monkeypatch.setattr(declared, "_TAKE", unchecked)
    (violation,) = fire_as_a_dispatcher_that_also_saw_it_due()
    assert "fired at" in violation


def test_half_a_batch_is_found(database, monkeypatch):
    def lose_the_database_halfway():
        over = threading.Event()
        over.set()
        caller = BulkCaller(seed=1, over=over)
        outcomes = [mock.DEFAULT, OperationalError]
        insert = mock.Mock(wraps=acceptance.accept_many, side_effect=outcomes)
        with mock.patch.object(acceptance, "accept_many", insert):
            caller.run()
        return found(checker.a_batch_is_whole_and_never_early, batches=caller.batches)

    monkeypatch.setattr(enqueueing, "BATCH", 10)
    assert lose_the_database_halfway() == []
    lost = found(checker.a_batch_is_whole_and_never_early, batches={"bulk-0": True})
    assert lost == ["bulk-0 has 0 of 20 operations"]  # had the call returned
    monkeypatch.setattr(enqueueing, "transaction", NO_TRANSACTION)
    assert lose_the_database_halfway() == ["bulk-0 has 10 of 20 operations"]


def test_an_early_batch_is_found(db):
    enqueueing.Enqueuer(registry.get("scripted.local")).using(run_after=DAY).enqueue_many([{}])
    testing.drain()
    assert found(checker.a_batch_is_whole_and_never_early) == []
    testing.drain(skip_waits=True)
    row = Operation.objects.get()
    early = found(checker.a_batch_is_whole_and_never_early)
    assert early == [f"{row.pk} started before {row.run_after}"]


def test_a_dead_neighbour_and_a_living_culprit_are_found(db, settings):
    def wrong_after_a_crash_of(process):
        for number in range(2):
            claim(accept(publish=False), by=f"{process}#{number}")
        rescue.rescue_claims_of(process)
        return found(checker.only_its_own_crash_makes_a_job_dead, threads={"worker-1": 8})

    settings.SEKALI_MAX_LOSSES = 1
    assert wrong_after_a_crash_of(f"worker-1-1@host/1.1{rescue.SHARED}") == []
    assert wrong_after_a_crash_of("worker-2@host/2.1") == []
    neighbours = wrong_after_a_crash_of("worker-1-1@host/3.1")  # it does not say that it is shared
    assert ["is a dead letter" in line for line in neighbours] == [True, True]
    culprit = accept(publish=False, label=CULPRIT)
    living = found(checker.only_its_own_crash_makes_a_job_dead)
    assert living == [f"{culprit} always crashes, and is pending"]
