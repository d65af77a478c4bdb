"""Runs each task of the guide. Each page's ``shop`` is an app with the name of the page."""

from unittest import mock

import going_live.tasks
import habits.tasks
import httpx
import leases.tasks
import pytest
import retries.tasks
import tasks.tasks
from django.contrib.auth.models import Group, User
from habits.models import Order
from leases.models import Product

from operations.testing import drain, stored_calls


@pytest.fixture(autouse=True)
def _calls(db):
    with stored_calls():
        yield


def test_tasks():
    tasks.tasks.greet.delay("Ada")
    tasks.tasks.create_teams.delay(["north", "south"])
    tasks.tasks.delete_upload.delay("upload.txt")
    drain()


def test_retries():
    Group.objects.create(name="support")
    User.objects.create(username="ada")
    response = httpx.Response(200, json={"status": "sent"}, request=httpx.Request("GET", "/"))
    with mock.patch("httpx.get", return_value=response), mock.patch("httpx.post"):
        retries.tasks.book_pickup.delay("P-7")
        retries.tasks.find_address.delay("ada")
        retries.tasks.track.delay("P-7")
        retries.tasks.count_members.delay("support")
        drain()


def test_habits():
    order = Order.objects.create(total=500, parcel="P-7")
    with (
        mock.patch("habits.provider.charge"),
        mock.patch("habits.provider.locate", return_value="Bandung"),
        mock.patch("habits.provider.pages", return_value=[[("P-8", "Bogor")]], create=True),
    ):
        habits.tasks.charge.delay(order.pk)
        habits.tasks.refresh_location.delay("P-7")
        habits.tasks.import_locations.delay()
        drain()


def test_leases():
    Product.objects.create(sku="pen")
    with (
        mock.patch("leases.supplier.quantity", return_value=7),
        mock.patch("leases.supplier.skus", return_value=["pen", "pad"]),
        mock.patch("leases.supplier.instruct"),
    ):
        leases.tasks.refresh_stock.delay("pen")
        leases.tasks.poll_catalog.delay()
        leases.tasks.send_instruction.delay(1, "6c3b")
        drain()


def test_going_live():
    going_live.tasks.send_reset_link.delay("ann@shop.test", "secret")
    going_live.tasks.confirm_order.delay(4711)
    drain()
