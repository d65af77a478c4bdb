"""A failed dependency of Stripe, disputes that end, and the allowance of reads."""

from datetime import timedelta

import pytest
from django.db.models import F
from django.utils import timezone

from operations import DependencyError
from purchases import gateway
from purchases.gateway_dependency import retrieve_charge
from purchases.models import Purchase, ReconciliationMark
from purchases.reconciliation import pacing, reconcile
from tests.purchases.reconciliation.runs import charge, open_drifts, run

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("creates", [False, True])
def test_a_purchase_outlasts_a_424(market, creates):
    market.sandbox.faults(gateway={"mode": "dependency_error", "count": 1, "creates": creates})
    bought = market.buy()
    assert (bought.state, bought.attempts) == ("done", 2)
    assert market.agrees()


def test_a_424_does_not_make_a_charge_look_missing(market):
    paid = market.purchase(market.buy().pk).charge
    market.sandbox.faults(gateway={"mode": "dependency_error", "reads": True, "count": 1})
    with pytest.raises(DependencyError, match="424"):
        retrieve_charge(paid)
    assert retrieve_charge("pi_missing") is None


@pytest.mark.parametrize(
    ("status", "is_paid"),
    [
        ("won", True),
        ("warning_closed", True),
        ("lost", False),
        ("blocked", True),
        ("resolved", False),
    ],
)
def test_a_closed_dispute_is_a_drift_only_if_the_money_is_gone(market, status, is_paid):
    key = f"{market.buy().pk}:1"
    market.sandbox.dispute(key)
    market.sandbox.close_dispute(key, status)
    run(market)
    assert open_drifts() == ([] if is_paid else ["DoneButNotPaid"])


def test_a_stray_charge_is_refunded_after_its_dispute_is_won(market):
    id = market.buy(payment_method="pm_card_chargeDeclined").pk
    stray = charge(id)
    market.sandbox.dispute(f"{id}:late")
    market.sandbox.close_dispute(f"{id}:late", "won")
    run(market)
    assert (gateway.retrieve(stray).status, open_drifts()) == ("refunded", [])


def scheduled_runs(count, *, paced=True):
    """Runs that are five minutes apart."""
    for _ in range(count):
        ReconciliationMark.objects.update(position=F("position") - timedelta(minutes=5))
        reconcile(seconds=30, paced=paced)


@pytest.mark.parametrize("paced", [True, False])
def test_an_idle_shop_stays_within_its_reads(market, paced):
    market.buy(payment_method="pm_card_chargeDeclined")
    Purchase.objects.update(created_at=F("created_at") - timedelta(days=10))
    scheduled_runs(2, paced=paced)
    before = market.sandbox.reads()
    scheduled_runs(12, paced=paced)
    a_month = (market.sandbox.reads() - before) * 24 * 30
    assert a_month == (1_440 if paced else 17_280)


def test_an_idle_shop_still_finds_a_late_dispute(market):
    key = f"{market.buy().pk}:1"
    Purchase.objects.update(created_at=F("created_at") - timedelta(days=10))
    scheduled_runs(2)
    market.sandbox.dispute(key)
    scheduled_runs(12)
    assert open_drifts() == ["DoneButNotPaid"]


def test_a_new_purchase_is_compared_by_the_next_run(market):
    for _ in range(2):
        market.buy()
        assert reconcile(seconds=30, min_age=timedelta(0), paced=True)["windows"] == 1
    assert reconcile(seconds=30, min_age=timedelta(0), paced=True)["windows"] == 0


@pytest.mark.parametrize(("days_ago", "is_due"), [(1, True), (40, False)])
def test_looking_back_is_paid_for_by_recent_sales(market, monkeypatch, days_ago, is_due):
    monkeypatch.setattr(pacing, "LEAST_READS", 10)
    market.buy()
    now = timezone.now()
    Purchase.objects.update(created_at=now - timedelta(days=days_ago))
    assert pacing.look_back_is_due(now - timedelta(days=1), now - timedelta(days=90), now) == is_due
