"""Purchases, their calls and their buyers in the admin."""

from uuid import uuid4

import pytest
from django.contrib.auth.models import User
from django.core.management import call_command

from inventory.models import Inventory, OwnedItem
from inventory.supplier import Snapshot
from inventory.tasks import sync_inventory
from inventory.user_inventory import apply_snapshot
from operations import testing
from operations.models import Operation, StoredSchedule
from purchases.models import Purchase
from tests.lab.accepting import owner
from tests.lab.staff import chief
from tests.operations.operators.dead_letters.dead import die
from tests.purchases.market import KIND, error_code

__all__ = ["chief"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("market", "cache_server")]


def test_a_purchase_id_finds_the_call(market, chief):
    call, _ = market.buy(), market.buy()
    page = chief.get("/admin/operations/operation/", {"q": call.result["purchase_id"]})
    assert list(page.context["cl"].result_list) == [call]


def test_a_purchase_links_to_its_call_while_that_is_stored(market, chief):
    call = market.buy()
    page = f"/admin/purchases/purchase/{call.result['purchase_id']}/change/"
    assert f'href="/admin/operations/operation/{call.pk}/change/"' in chief.get(page).text
    Purchase.objects.update(operation=(pruned := uuid4()))
    assert f">{pruned} (no longer stored)<" in chief.get(page).text


def test_amounts_are_shown_as_they_are_charged(market, chief):
    id = market.buy(quantity=5).result["purchase_id"]
    for path in ("", f"{id}/change/"):
        assert "12.50 EUR" in chief.get(f"/admin/purchases/purchase/{path}").text


def test_a_scheduled_purchase_needs_an_owner(chief):
    def add(**fields):
        form = {"name": "n", "kind": KIND, "every": "1h", "priority": 0, "reason": "r", **fields}
        return chief.post("/admin/operations/storedschedule/add/", form)

    order = '{"sku": "sku-a"}'
    assert add(arguments=order).context["form"].errors == {"owner": ["A purchase needs an owner."]}
    assert add(owner="customer", arguments='{"quantity": 0}').context["form"].errors == {
        "arguments": [
            "Argument sku: This field is required.",
            "Argument quantity: Ensure this value is greater than or equal to 1.",
        ]
    }
    assert not StoredSchedule.objects.exists()
    assert add(owner="customer", arguments=order).status_code == 302


@pytest.fixture(params=["page", "action"])
def delete(request, chief):
    def delete(user, **form):
        if request.param == "action":
            form |= {"action": "delete_selected", "_selected_action": user}
            return chief.post("/admin/auth/user/", form)
        return (chief.post if form else chief.get)(f"/admin/auth/user/{user}/delete/", form)

    return delete


def test_a_user_who_has_only_synced_is_deleted(delete):
    ann = owner("ann")
    apply_snapshot(ann, Snapshot(1, {"pen": 1}))
    assert "Unfinished calls" not in delete(ann).text
    assert delete(ann, post="yes").status_code == 302
    assert (Inventory.objects.count(), OwnedItem.objects.count()) == (0, 0)


def test_a_buyer_stays_and_the_page_says_why(market, delete):
    market.buy()
    call_command("erase_user", "customer", reason="asked")
    page = delete(market.customer, post="yes").text
    assert ("which accounting needs" in page, "have permission" in page) == (True, False)
    assert User.objects.filter(pk=market.customer).exists()


def test_the_confirmation_names_unfinished_calls(market, delete):
    dead, foreign = market.order(), market.order()
    die(dead, KIND)
    Operation.objects.filter(pk=foreign).update(owner=owner("another"))
    sync_inventory.apply_async([market.customer], owner=market.customer)
    waiting = Operation.objects.get(kind__endswith="sync_inventory")

    page = delete(market.customer).text

    assert "Unfinished calls that would lose their owner, and may then fail: 2." in page
    assert [str(id) in page for id in (dead, waiting.pk, foreign)] == [True, True, False]
    assert delete(market.customer, post="yes").status_code == 302
    testing.drain()
    waiting.refresh_from_db()
    assert error_code(waiting) == "unknown_user"
