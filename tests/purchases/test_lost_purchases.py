"""A database that was restored from a backup has lost purchases that were paid."""

import time
import uuid
from datetime import timedelta

import pytest
from django.contrib.auth.models import User
from django.core.management import call_command
from django.core.management.base import CommandError
from django.utils import timezone
from pytest_django import Settings
from uuid_utils.compat import uuid7

from inventory.models import OwnedItem, Product
from operations.calling.submission import submit
from operations.formats.names import COMPENSATION_SUFFIX
from operations.models import Attempt, IdempotencyRecord, KindControl, Operation
from purchases import gateway
from purchases.lost_purchases import accepted_at
from purchases.models import Purchase
from tests.purchases.market import KIND, PRICE, SKU, Market, error_code
from tests.purchases.reconciliation.runs import charge, open_drifts, run

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]

REQUEST = {"sku": SKU, "quantity": 2}


def buy(market: Market, id: uuid.UUID | None = None) -> Operation:
    """Send the request of the customer, always with the same idempotency key."""
    accepted = submit(KIND, owner=market.customer, key="order-1", data=REQUEST, id=id)
    return market.work(accepted.operation["id"])


def lose_everything(market: Market) -> None:
    """Bring the database back to the time before the first purchase."""
    for model in (OwnedItem, Purchase, Attempt, IdempotencyRecord, Operation):
        model.objects.all().delete()
    Product.objects.update(available=market.pieces, reserved=0)


def recover(since: timedelta = timedelta(minutes=10)) -> None:
    call_command("recover_purchases", (timezone.now() - since).isoformat(), verbosity=0)


def test_a_lost_purchase_is_accepted_again_and_not_charged_again(market: Market) -> None:
    """Under its id of before. The customer who repeats the request gets it, too."""
    before = buy(market)
    lose_everything(market)

    recover()
    recover()
    after = buy(market)

    assert (after.pk, after.state, after.result) == (before.pk, "done", after.result)
    assert market.purchase(after.pk).charge == (before.result or {})["charge_id"]
    assert len(market.ledger()) == 1
    assert market.agrees()


def test_a_charge_under_a_later_key_is_found(market: Market) -> None:
    market.sandbox.faults(gateway={"mode": "error", "count": 1, "creates": False})
    before = buy(market)
    lose_everything(market)

    recover()

    assert buy(market).state == "done"
    assert market.ledger() == [(f"{before.pk}:2", 2 * PRICE, "succeeded")]
    assert market.agrees()


class TestAPurchaseOfTwoDaysAgo:
    """The row that is made again is younger than the charge."""

    @pytest.fixture
    def lost(self, market: Market) -> Operation:
        User.objects.update(date_joined=timezone.now() - timedelta(days=9))
        milliseconds = int((time.time() - 2 * 86_400) * 1000)
        done = buy(market, uuid.UUID(int=milliseconds << 80 | uuid7().int % 2**80))
        lose_everything(market)
        return done

    @pytest.mark.parametrize("in_backup", [False, True])
    def test_its_charge_is_found_although_the_gateway_has_forgotten_the_key(
        self, market: Market, lost: Operation, in_backup: bool
    ) -> None:
        """``in_backup``: the backup has the operation, from before its first attempt."""
        market.sandbox.forget_keys()
        if not in_backup:
            recover()
        again = buy(market, lost.pk)
        assert (again.pk, again.state) == (lost.pk, "done")
        assert len(market.ledger()) == 1
        assert market.agrees()

    def test_it_is_refunded_if_the_product_is_sold_out(
        self, market: Market, lost: Operation
    ) -> None:
        recover()
        Product.objects.update(available=1)
        market.buy()
        assert error_code(market.work(lost.pk)) == "out_of_stock"
        assert run(market)["repaired"] == 1
        assert [status for *_, status in market.ledger()] == ["refunded", "succeeded"]

    def test_it_is_refunded_if_the_price_has_changed_and_an_operator_discards_it(
        self, market: Market, lost: Operation
    ) -> None:
        recover()
        Product.objects.update(price_minor=PRICE + 1)
        assert market.work(lost.pk).state == "dead"
        compensation = market.work(market.discard(lost.pk), KIND + COMPENSATION_SUFFIX)
        assert compensation.result == {"refunded": True}
        assert [status for *_, status in market.ledger()] == ["refunded"]


def test_control_without_the_recovery_the_customer_pays_twice(market: Market) -> None:
    """Reconciliation finds it."""
    buy(market)
    lose_everything(market)
    buy(market)
    assert len(market.ledger()) == 2
    run(market)
    assert open_drifts() == ["ChargedForNobody"]


def test_what_is_not_lost_or_not_ours_is_left_alone(market: Market) -> None:
    kept = buy(market)
    market.buy(payment_method="pm_card_chargeDeclined")
    charge(kept.pk)
    recover()
    assert Operation.objects.count() == 2


def test_recovery_has_no_quota_and_continues_after_a_refusal(
    market: Market, settings: Settings
) -> None:
    for _ in range(2):
        market.buy()
    lose_everything(market)
    settings.SEKALI_OWNER_OPEN = 1
    stopped = KindControl.objects.create(kind=KIND, accepting=False)
    with pytest.raises(CommandError, match="an operator has stopped them"):
        recover()
    stopped.delete()
    recover()
    assert Operation.objects.count() == 2


def test_a_request_that_is_too_long_for_the_gateway_is_paid_all_the_same(
    market: Market, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It cannot be accepted again."""
    sku = "\N{PACKAGE}" * 64
    Product.objects.update(sku=sku)
    fits = market.buy(sku=sku)
    monkeypatch.setattr(gateway, "ORIGIN_LIMIT", 20)
    assert (fits.state, market.buy(sku=sku).state) == ("done", "done")
    lose_everything(market)
    recover()
    assert Operation.objects.get().pk == fits.pk


def test_a_new_user_with_the_number_of_a_lost_one_gets_nothing(market: Market) -> None:
    """The sequence of the numbers has gone back with the backup."""
    buy(market)
    lose_everything(market)
    User.objects.filter(pk=market.customer).update(username="other", date_joined=timezone.now())
    recover()
    assert not Operation.objects.exists()


def test_the_command_refuses_a_time_without_its_zone() -> None:
    with pytest.raises(CommandError, match="time zone"):
        call_command("recover_purchases", "2026-12-17T10:00:00")


def test_the_id_of_another_program_tells_no_time() -> None:
    """The first bits of a random id may stand for the year 10895."""
    now = timezone.now()
    assert now <= accepted_at(uuid.UUID("ffffffff-ffff-4000-8000-000000000000")) <= timezone.now()
