"""The totals behind the admin's charts."""

import time
from collections import Counter
from datetime import timedelta

import pytest
from django.db.models import F
from django.db.models.functions import Now

from operations.models import Attempt, AttemptTotal
from operations.operators.diagnostics.figures import kind_history
from operations.store.housekeeping import ledger_totals
from tests.lab.accepting import accept
from tests.lab.waiting import wait_until
from tests.operations.operators.dead_letters.dead import KIND, dead_letter, succeed

pytestmark = pytest.mark.slow


def totals(*period):
    return tuple(map(sum, zip(*kind_history.series(*period).values(), strict=True)))


def test_each_attempt_counts_once_before_and_after_it_is_added_up_or_pruned(database):
    dead_letter()
    for hours in (0, 5, 50, 500):
        succeed(id := accept(publish=False))
        Attempt.objects.filter(operation=id).update(finished_at=Now() - timedelta(hours=hours))
    Attempt.objects.update(
        ready_at=F("started_at") - timedelta(seconds=70),  # behind a breaker, a rate or a resource
        queued_at=F("started_at") - timedelta(seconds=2),
    )

    def check():
        assert kind_history.recent() == {KIND: (2, 1, 1, 4)}
        assert totals(60, 60) == (2, 1, 1, 4)
        assert totals(3_600, 24, KIND) == (3, 2, 1, 6)
        assert totals(10_800, 56) == (4, 3, 1, 8)
        assert totals(60, 60, "other") == (0, 0, 0, 0)

    check()
    wait_until(lambda: ledger_totals.add_newest() or AttemptTotal.objects.exists())
    check()
    Attempt.objects.all().delete()
    check()
    assert not AttemptTotal.objects.filter(at__lt=Now() - timedelta(days=15)).exists()


def test_percentiles_of_the_run_time_survive_being_added_up_in_parts(database):
    succeed(id := accept(publish=False))
    first = Attempt.objects.get()
    Attempt.objects.all().delete()

    def add(seconds, outcome="done", kind=KIND):
        row = {
            "operation_id": id,
            "kind": kind,
            "outcome": outcome,
            "finished_at": first.finished_at,
        }
        start = Attempt.objects.count()
        Attempt.objects.bulk_create(
            Attempt(**row, epoch=epoch, started_at=first.finished_at - timedelta(seconds=each))
            for epoch, each in enumerate(seconds, start)
        )

    def add_up():
        def counted():
            ledger_totals.add_newest()
            return sum(AttemptTotal.objects.filter(span=60).values_list("attempts", flat=True))

        wait_until(lambda: counted() == Attempt.objects.count())

    def check():
        for step in (60, 3_600, 10_800):
            found = kind_history.run_times(KIND, step, int(time.time()) - 20_000)
            buckets = sum(found.values(), Counter())
            assert buckets.total() == 200
            assert kind_history.percentile(buckets, 0.5) == pytest.approx(0.5, rel=0.05)
            assert kind_history.percentile(buckets, 0.95) == pytest.approx(0.95, rel=0.05)

    add([600] * 50, outcome="lost")
    add_up()
    add(number / 100 for number in range(100))
    add([600] * 50, kind="other")
    add_up()
    add(number / 100 for number in range(1, 101))
    check()
    add_up()
    Attempt.objects.all().delete()
    check()
