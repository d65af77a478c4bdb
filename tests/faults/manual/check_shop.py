"""Runs the shop's Celery tasks with mocked providers. ``test_examples.py`` audits this file."""

from unittest import mock

import pytest
from django.contrib.auth.models import User

from inventory import supplier, tasks
from inventory.models import OwnedItem, Product, Review, Source
from operations.testing import drain, stored_calls
from purchases.tasks import handle_stripe_event


@pytest.fixture
def user(db):
    Product.objects.create(sku="pen", price_minor=1, currency="eur")
    with stored_calls():
        yield User.objects.create(username="ann")


def test_review(user):
    OwnedItem.objects.create(owner=user, sku="pen", quantity=1, source=Source.SUPPLIER)
    review = Review.objects.create(owner=user, sku="pen", text="Good.")
    tasks.verify_review.delay(str(review.pk))
    drain()
    assert Review.objects.get().verified


def test_sync(user):
    with mock.patch("inventory.supplier.fetch", return_value=supplier.Snapshot(1, {"pen": 2})):
        tasks.sync_inventory.delay(user.pk)
        drain()
    assert OwnedItem.objects.get().quantity == 2


def test_restock(user):
    with mock.patch("inventory.supplier.order", return_value=5):
        tasks.restock.delay("pen", 5)
        drain()
    assert Product.objects.get().available == 5


@pytest.mark.usefixtures("user")
def test_stripe():
    with mock.patch("purchases.reconciliation.events.retrieve_charge", return_value=None):
        handle_stripe_event.delay("charge.succeeded", "pi_1")
        drain()
