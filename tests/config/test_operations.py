"""Stored calls of the operations in ``config.operations`` still run, and their keys still count."""

from unittest import mock

import pytest
from django.core import checks

from config.operations import verify_review
from inventory.models import OwnedItem, Product, Review, Source
from inventory.views import SyncView
from operations.models import Operation
from operations.testing import drain
from purchases.webhook import StripeWebhook
from tests.inventory.client import Api
from tests.inventory.shop_tasks import EVENT, SYNC
from tests.purchases.stripe_events import SECRET, an_event, send, signed

pytestmark = pytest.mark.usefixtures("database", "broker", "locks", "cache_server")


def starting_operation(view, name):
    return mock.patch.multiple(view, kind=name, former_kinds=(), serializer_class=None)


def kinds():
    return sorted(Operation.objects.values_list("kind", flat=True))


def test_the_views_pass_the_check():
    assert checks.run_checks(tags=[checks.Tags.urls]) == []


def test_a_resent_sync_finds_the_stored_operation():
    api = Api("ann")
    with starting_operation(SyncView, "inventory.sync"):
        first = api.post("inventory/sync", Idempotency_Key="a").json()["id"]
    assert api.post("inventory/sync", Idempotency_Key="a").json()["id"] == first
    api.post("inventory/sync", Idempotency_Key="b")
    assert kinds() == [SYNC, "inventory.sync"]


def test_a_resent_event_finds_the_stored_operation_which_runs(settings):
    settings.STRIPE_WEBHOOK_SECRETS = SECRET
    stored, new = an_event(event="evt_1"), an_event(event="evt_2")
    with starting_operation(StripeWebhook, "purchases.event"):
        send(stored, signed(stored))
    for body in stored, new:
        assert send(body, signed(body)).status_code == 200
    assert kinds() == [EVENT, "purchases.event"]
    with mock.patch("purchases.reconciliation.events.retrieve_charge", return_value=None):
        drain()
    assert [call.state for call in Operation.objects.all()] == ["done", "done"]


def test_a_stored_operation_verifies_its_review():
    owner = Api("ann").user
    Product.objects.create(sku="pen", price_minor=1, currency="eur")
    OwnedItem.objects.create(owner_id=owner, sku="pen", quantity=1, source=Source.SUPPLIER)
    review = Review.objects.create(owner_id=owner, sku="pen", text="Good.")
    verify_review.enqueue(review.pk)
    drain()
    assert Review.objects.get().verified is True
