"""``manage.py export_user`` and ``manage.py erase_user``."""

import io
import json
from typing import Any

import pytest
from django.contrib.auth.models import User
from django.core.management import CommandError, call_command
from django.test import Client

from inventory.models import OwnedItem
from inventory.supplier import Snapshot
from inventory.user_inventory import apply_snapshot
from operations.formats.choices import RunAction
from operations.models import AuditEntry, DeadLetter
from operations.operators.bulk_actions import runs
from operations.operators.bulk_actions.letter_filter import LetterFilter
from operations.operators.dead_letters import groups, review
from operations.store.controls.audit import Author
from tests.lab.accepting import accept
from tests.purchases.market import Market
from tests.purchases.personal_data import everything_stored, export

pytestmark = pytest.mark.slow


def look_after_customer(customer: int) -> None:
    """What operators do leaves the name in other places."""
    chief = User.objects.create_superuser("chief")
    browser = Client()
    browser.force_login(chief)
    form = {"username": "customer", "date_joined_0": "2026-01-01", "date_joined_1": "00:00:00"}
    page = f"/admin/auth/user/{customer}/change/"
    assert (
        browser.post(page, {**form, "last_name": "van Doe", "is_active": "on"}).status_code == 302
    )
    token = {"user": customer, "name": "shop", "days": 30}
    assert browser.post("/admin/operations/apitoken/add/", token).status_code == 302
    letters = LetterFilter(owner="customer")
    run, _ = runs.start(RunAction.REPLAY, letters, Author("chief", chief.pk), "a test")
    runs.cancel(run.pk, Author("chief", chief.pk))


def test_a_person_is_exported_and_then_erased(market: Market) -> None:
    """What was sold stays, without a name."""
    look_after_customer(market.customer)
    User.objects.filter(pk=market.customer).update(email="jane@example.org", last_name="van Doe")
    apply_snapshot(market.customer, Snapshot(1, {"secret-hobby": 1}))
    bought = market.buy(payment_method="pm_card_mastercard").pk
    failing: dict[str, Any] = {"script": ["tell"], "extra": "jane.doe"}
    dead = accept("scripted.local", publish=False, user=market.customer, **failing)
    market.work(dead, "scripted.local")
    groups.count_changes()
    review.discard(DeadLetter.objects.get(), by=Author("chief"), reason="a test")
    groups.count_changes()
    personal = ("customer", "jane@example.org", "van Doe", "secret-hobby", "pm_card_mastercard")
    assert "jane.doe" in everything_stored()

    exported = export("customer")
    assert [name for name in personal if name not in json.dumps(exported)] == []
    assert [token["name"] for token in exported["tokens"]] == ["shop"]
    call_command("erase_user", "customer", reason="A letter of today.", stdout=io.StringIO())

    stored = everything_stored()
    assert [name for name in (*personal, "jane.doe") if name in stored] == []
    assert market.purchase(bought).amount == 250
    assert OwnedItem.objects.get().sku == "sku-a"
    assert AuditEntry.objects.filter(action="user.erase").exists()
    assert market.agrees()


def test_an_open_operation_is_not_erased(market: Market) -> None:
    """But nothing new is accepted for its user."""
    id = market.order()
    with pytest.raises(CommandError, match="1 operation has not ended"):
        call_command("erase_user", "customer", reason="A letter.")
    assert not User.objects.get(pk=market.customer).is_active
    assert market.work(id).state == "done"
