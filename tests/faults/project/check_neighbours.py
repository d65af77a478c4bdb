"""Tasks and views that meet mocks, clients with hooks, a result backend and Django Ninja."""

import uuid
from unittest import mock

import httpx
import pytest
import requests
import responses
from django.db import transaction
from django.db.models import F
from django.urls import path
from django_celery_results.models import TaskResult
from ninja import NinjaAPI
from shop import provider
from shop.models import Item, Order
from shop.tasks import CHARGES, alone, award_points, new, pay, rerun

from operations.testing import drain

KEY = {"Idempotency-Key": "charge-1"}
api = NinjaAPI()


def run(task, *arguments):
    task.delay(Order.objects.create().pk, *arguments)
    drain()


@rerun
def pay_out(pk):
    if new(pk).update(status="paying"):
        provider.track("payout")
        Item.objects.create(order_id=pk)


@rerun
def top_up(pk):
    Order.objects.filter(pk=pk).update(points=F("points") + 5)
    provider.track("top-up")


@pytest.mark.parametrize("task", [pay_out, top_up], ids=["pay_out", "top_up"])
def test_undeclared_mock(db, task):
    with mock.patch("shop.provider.track"):
        run(task)


def test_mocked_delay(db):
    with mock.patch("shop.tasks.award_points.delay"):
        run(pay)


def http(**options):
    return httpx.Client(transport=httpx.MockTransport(lambda _: httpx.Response(200)), **options)


def add_key(request):
    request.headers.update(KEY)
    return request


def check(response, **_):
    response.raise_for_status()


SENDERS = {
    "httpx_hooks_ok": lambda: http(event_hooks={"request": [add_key], "response": [check]}).post(
        CHARGES
    ),
    "httpx_auth_ok": lambda: check(http(auth=add_key).post(CHARGES)),
    "requests_ok": lambda: requests.post(
        CHARGES, auth=add_key, hooks={"response": check}, timeout=1
    ),
    "webhook_ok": lambda: check(http().post(CHARGES, headers={"Webhook-Id": "7"})),
    "no_hook": lambda: requests.post(CHARGES, auth=add_key, timeout=1),
    "no_key": lambda: check(
        http().post(CHARGES, json={"key": "secret", "reference": "Rent", "webhook_id": 7})
    ),
}


def task_for(name):
    def send(pk):
        SENDERS[name]()
        new(pk).update(status="paid")

    send.__name__ = send.__qualname__ = name
    return rerun(alone(send))


@pytest.mark.parametrize("task", [pytest.param(task_for(name), id=name) for name in SENDERS])
@responses.activate
def test_client(db, task):
    responses.post(CHARGES)
    run(task)


@rerun
def keep_result_ok(pk):
    """A rerun adds a second row, but only to the result backend's table."""
    TaskResult.objects.create(task_id=uuid.uuid4())


def test_result_backend(db):
    run(keep_result_ok)


@transaction.atomic
def submit_order():
    pk = Order.objects.create().pk
    transaction.on_commit(lambda: award_points.delay(pk))


@api.post("/orders")
def add_order(request):
    submit_order()


@api.post("/gifts")
def add_gift(request):
    Order.objects.create()


urlpatterns = [path("api/", api.urls)]


@pytest.mark.urls(__name__)
@pytest.mark.parametrize("url", ["/api/orders", "/api/gifts"])
def test_ninja(db, client, url):
    assert client.post(url).status_code == 200
