"""Reconciliation finds each difference between the gateway and the purchases."""

import uuid
from datetime import timedelta
from typing import Any

import pytest
from django.db.models import F
from django.db.models.functions import Now

from inventory.models import Product
from locks import Lease
from operations import testing
from operations.calling.schedules import Scheduler
from operations.models import DeadLetter, Operation, Schedule
from operations.operators.dead_letters.system_user import system_user
from operations.store.ending import cancellation
from purchases import gateway
from purchases.models import Purchase, PurchaseState, ReconciliationMark
from purchases.reconciliation import charges, reconcile, reserved_pieces
from purchases.reconciliation.repair_operation import REPAIR_KIND
from purchases.reconciliation.repairs import MAX_REPAIRS
from tests.inventory.client import Api
from tests.purchases.market import KIND, Market
from tests.purchases.reconciliation.runs import charge, compare_all, open_drifts, run

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _settings(settings: Any) -> None:
    settings.STRIPE_API_KEY = "sk_test_sandbox"


def set_state(id: uuid.UUID, state: str) -> None:
    """Put an operation into a state that it could not reach by itself."""
    Operation.objects.filter(pk=id).update(
        state=state, finished_at=F("created_at"), due_at=None, error={}
    )


def test_without_a_difference_nothing_is_reported(market: Market) -> None:
    for _ in range(3):
        market.buy()
    market.buy(payment_method="pm_card_chargeDeclined")
    assert run(market) == {"repaired": 0, "reported": 0, "windows": 1}
    assert market.agrees()


@pytest.mark.req("B11")
@pytest.mark.parametrize("state", ["failed", "cancelled"])
def test_the_charge_of_a_failed_operation_is_refunded(market: Market, state: str) -> None:
    """Its purchase is reserved and was never confirmed."""
    market.sandbox.faults(gateway={"mode": "drop_reply"})
    id = market.order()
    market.attempt(id)
    market.sandbox.faults()
    set_state(id, state)
    assert market.stock() == (10, 1)
    assert run(market)["repaired"] >= 1
    assert [status for _, _, status in market.ledger()] == ["refunded"]
    assert market.stock() == (10, 0)
    assert market.purchase(id).state == PurchaseState.REFUNDED
    assert run(market) == {"repaired": 0, "reported": 0, "windows": 1}


def test_a_charge_after_the_release_is_refunded(market: Market) -> None:
    id = market.buy(payment_method="pm_card_chargeDeclined").pk
    charge(id)
    assert run(market)["repaired"] == 1
    assert sorted(status for _, _, status in market.ledger()) == ["declined", "refunded"]
    assert market.purchase(id).state == PurchaseState.RELEASED
    assert open_drifts() == []


def test_a_charge_of_an_operation_without_a_purchase_is_refunded(market: Market) -> None:
    id = market.buy(quantity=11).pk
    market.buy()
    charge(id)
    assert run(market)["repaired"] == 1
    assert sorted(status for _, _, status in market.ledger()) == ["refunded", "succeeded"]


def test_pieces_of_an_ended_operation_are_released(market: Market) -> None:
    """After its PaymentIntent is cancelled."""
    market.sandbox.faults(gateway={"mode": "error", "creates": False})
    id = market.order()
    market.attempt(id)
    market.sandbox.faults()
    set_state(id, "failed")
    assert run(market) == {"repaired": 1, "reported": 0, "windows": 1}
    assert market.stock() == (10, 0)
    assert market.purchase(id).state == PurchaseState.RELEASED
    assert gateway.retrieve(market.purchase(id).charge).status == "cancelled"


def test_an_open_and_a_dead_purchase_are_left_alone(market: Market) -> None:
    """A worker continues the one, an operator decides on the other."""
    market.sandbox.faults(gateway={"mode": "drop_reply"})
    open_one, dead = market.order(), market.order()
    market.attempt(open_one)
    market.attempt(dead)
    market.sandbox.faults()
    set_state(dead, "dead")
    assert run(market) == {"repaired": 0, "reported": 0, "windows": 1}
    assert market.stock() == (10, 2)


@pytest.mark.req("B11")
@pytest.mark.parametrize(
    ("drift", "make"),
    [
        ("DoneButRefunded", lambda row: gateway.refund("by-hand", row.charge)),
        ("DoneButNotCharged", lambda _: Purchase.objects.update(charge="pi_lost")),
    ],
)
def test_a_purchase_without_its_money_is_reported_once(
    market: Market, drift: str, make: Any
) -> None:
    """No program takes anything from the customer."""
    id = market.buy().pk
    make(market.purchase(id))
    if drift == "DoneButNotCharged":
        # The purchase names another charge now, so the real one is reported too.
        assert run(market)["reported"] == 2
        assert open_drifts() == ["ChargedTwice", drift]
    else:
        assert run(market)["reported"] == 1
        assert open_drifts() == ["DoneButNotPaid"]
    assert run(market)["reported"] == 0
    assert Operation.objects.get(pk=id).state == "done"


@pytest.mark.parametrize("ending", ["confirmed", "released"])
def test_a_disputed_charge_is_reported_once(market: Market, ending: str) -> None:
    """The bank has the money, so no repair can help."""
    if ending == "confirmed":
        market.sandbox.dispute(f"{market.buy().pk}:1")
    else:
        id = market.buy(payment_method="pm_card_chargeDeclined").pk
        charge(id)
        market.sandbox.dispute(f"{id}:late")
    assert run(market) == {"repaired": 0, "reported": 1, "windows": 1}
    assert open_drifts() == ["DoneButNotPaid" if ending == "confirmed" else "NotRefunded"]
    assert run(market)["reported"] == 0


def test_a_second_charge_and_one_of_an_unknown_operation_are_reported(market: Market) -> None:
    id = market.buy().pk
    charge(id)
    charge(uuid.uuid4())
    assert run(market)["reported"] == 2
    assert open_drifts() == ["ChargedForNobody", "ChargedTwice"]
    letter = DeadLetter.objects.get(error_type="ChargedTwice")
    assert (letter.kind, letter.dependency) == (KIND, "payments")
    assert str(id) in letter.message


def test_reserved_pieces_without_a_purchase_are_reported(market: Market) -> None:
    market.buy()
    Product.objects.update(reserved=3)
    assert run(market)["reported"] == 1
    assert open_drifts() == ["HeldForNobody"]


@pytest.mark.new_database
def test_a_run_continues_where_the_last_one_ended(
    market: Market, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With pages of two rows, and windows of one purchase."""
    monkeypatch.setattr("purchases.reconciliation.run.WINDOW", 0)
    monkeypatch.setattr(reserved_pieces, "PAGE", 2)
    monkeypatch.setattr(charges, "CHUNK", 2)
    ids = [market.buy().pk for _ in range(5)]
    for id in ids:
        charge(id)
    Purchase.objects.filter(operation=ids[0]).update(created_at=F("created_at") - timedelta(days=1))
    first = reconcile(seconds=0, min_age=timedelta(0))
    assert first["windows"] == 1
    mark = ReconciliationMark.objects.get().position
    total = reconcile(seconds=30, min_age=timedelta(0))
    assert total["windows"] == 5
    assert ReconciliationMark.objects.get().position > mark
    assert first["reported"] + total["reported"] == 5

    for id in ids:
        market.sandbox.dispute(f"{id}:1")
    for _ in range(12):  # Without time to spare, each run looks back at one window.
        reconcile(seconds=0, min_age=timedelta(0))
    assert open_drifts().count("DoneButNotPaid") == 5


def test_a_run_ends_when_the_gateway_is_down(market: Market) -> None:
    market.buy()
    market.sandbox.faults(gateway={"mode": "error", "reads": True})
    assert run(market) == {"repaired": 0, "reported": 0, "windows": 0}
    assert not ReconciliationMark.objects.exists()


@pytest.mark.usefixtures("cache_server")
def test_a_client_can_neither_see_nor_cancel_a_repair(market: Market) -> None:
    """It belongs to the system user, not to the customer."""
    charge(market.buy(payment_method="pm_card_chargeDeclined").pk)
    reconcile(seconds=30, min_age=timedelta(0))
    repair = Operation.objects.get(kind=REPAIR_KIND)
    api = Api("customer")
    assert api.user == market.customer
    seen = api.get("operations").json()["results"]
    assert [operation["kind"] for operation in seen] == [KIND]
    assert api.get(f"operations/{repair.pk}").status_code == 404
    assert api.post(f"operations/{repair.pk}/cancel").status_code == 404
    assert market.work(repair.pk, REPAIR_KIND).state == "done"
    assert repair.owner is not None
    assert not repair.owner.is_active
    assert not repair.owner.has_usable_password()


@pytest.mark.in_ci("a charge-*")
@pytest.mark.parametrize("ending", ["cancelled", "done"])
@pytest.mark.parametrize("what", ["a charge", "pieces held"])
def test_a_repair_without_effect_is_repeated_and_then_reported(
    market: Market, ending: str, what: str
) -> None:
    """Whether an operator cancelled it or it changed nothing."""
    if what == "a charge":
        charge(market.buy(payment_method="pm_card_chargeDeclined").pk)
    else:
        market.sandbox.faults(gateway={"mode": "error"})
        id = market.order()
        market.attempt(id)
        market.sandbox.faults()
        set_state(id, "failed")
    found = []
    for _ in range(MAX_REPAIRS + 2):
        found.append(compare_all())
        again_at_once = reconcile(seconds=30, min_age=timedelta(0))
        assert again_at_once["repaired"] == 0, "a repair is already waiting"
        for repair in Operation.objects.filter(kind=REPAIR_KIND, state="pending"):
            if ending == "cancelled":
                assert (
                    cancellation.cancel(repair.pk, owner=system_user(), versions=None) is not None
                )
            else:
                Operation.objects.filter(pk=repair.pk).update(
                    state=ending, finished_at=F("created_at"), due_at=None
                )
    repaired = [counted["repaired"] for counted in found]
    reported = [counted["reported"] for counted in found]
    assert (repaired, reported) == ([1, 1, 1, 0, 0], [0, 0, 0, 1, 0])
    assert open_drifts() == ["RepairedInVain"]


def test_a_schedule_runs_it_and_runs_do_not_pile_up_or_overlap(market: Market) -> None:
    Product.objects.update(reserved=3)
    scheduler = Scheduler()
    for _ in range(3):
        scheduler.tick()
        Schedule.objects.filter(name="purchases.reconciliation").update(next_at=Now())
    scheduled = Operation.objects.get(kind="purchases.reconciliation")

    with Lease("purchases:reconciliation", ttl=60):
        market.attempt(scheduled.pk, scheduled.kind)
    assert open_drifts() == []

    testing.drain(skip_waits=True)
    assert open_drifts() == ["HeldForNobody"]
