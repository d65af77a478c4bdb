"""The overview compares run times and worker time with the period before."""

from datetime import timedelta

import pytest
from django.utils import timezone

from operations import operation
from operations.models import Attempt, AttemptTotal
from operations.operators.diagnostics.figures import kind_history
from operations.store.housekeeping import ledger_totals
from tests.lab.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "own_kinds", "broker")]
OVERVIEW = "/admin/operations/overview/"


def ran(handle, seconds, number, ago=timedelta(0), **columns):
    end, first = timezone.now() - ago, Attempt.objects.count()
    row = {"kind": handle.kind, "started_at": end - timedelta(seconds=seconds), "finished_at": end}
    Attempt.objects.bulk_create(
        Attempt(operation_id=handle.id, epoch=first + n, **{"outcome": "done", **row, **columns})
        for n in range(number)
    )


def called(*names):
    return [operation(name)(lambda: None).enqueue() for name in names]


@pytest.mark.in_ci("hour-*")
@pytest.mark.parametrize(
    ("period", "earlier"),
    [("hour", timedelta(minutes=90)), ("day", timedelta(hours=36)), ("week", timedelta(days=13))],
)
def test_the_table_compares_and_sorts(chief, period, earlier):
    long, slower, busy, growing = called("t.long", "t.slower", "t.busy", "t.growing")
    for handle, before, now in [
        (long, (10, 1), (10, 1)),
        (slower, (1, 2), (4, 2)),
        (busy, (2, 18), (2, 25)),
        (growing, (1, 2), (1, 32)),
    ]:
        ran(handle, *before, earlier)
        ran(handle, *now)

    def table(order):
        rows = chief.get(OVERVIEW, {"period": period, "sort": order}).context["rows"]
        return [(kind.status.kind, comparison) for kind, comparison in rows]

    first = [table(order)[0][0] for order in ("run_time", "share")]
    assert first == ["t.long", "t.busy"]
    expected = pytest.approx((2, 4, 0.08, 2, 1, 0.04), rel=0.1)
    wait_until(lambda: ledger_totals.add_newest() or AttemptTotal.objects.exists())
    for _ in ("as they are added up", "as an earlier release has added them up"):
        found = dict(table("health"))["t.slower"]
        assert (*found.now, *found.before) == expected
        AttemptTotal.objects.update(ran=None)


def test_a_batch_counts_once_and_so_does_an_attempt_that_was_killed_at_its_limit():
    batch, killed = called("t.batch", "t.killed")
    ran(batch, 5, 10, details={"batch": {"size": 10, "first": str(batch.id)}})
    ran(killed, 15, 1, outcome="lost", category="timeout")
    assert kind_history.usage(60, 60) == (
        {"t.batch": (10, 0.5, 0.25), "t.killed": (1, 15, 0.75)},
        {},
    )


def test_an_unknown_order_is_refused_by_name(chief):
    response = chief.get(OVERVIEW, {"sort": "size"})
    assert (response.status_code, "sort: Choose" in response.text) == (400, True)
