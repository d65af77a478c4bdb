"""Runs each task and view once, in the way that ``WAY`` names. No test asserts anything."""

import os
from contextlib import contextmanager
from unittest import mock

import httpx
import pytest
from django.test import TestCase
from shop import tasks, views
from shop.models import Order

from operations.testing import drain, stored_calls

WAY = os.environ.get("WAY", "drain")
TASKS = [name for name, each in vars(tasks).items() if hasattr(type(each), "_get_current_object")]
TASKS.remove("never_tested")
OPERATIONS = [name for name, each in vars(tasks).items() if "_operation" in name]
VIEWS = [view.__name__ for view in views.VIEWS]


@contextmanager
def providers():
    def answer(_, request):
        return httpx.Response(200, request=request)

    with (
        mock.patch("shop.provider.charge", side_effect=["ch_1"]),
        mock.patch("shop.tasks.provider.notify", autospec=True),
        mock.patch("shop.provider.track"),
        mock.patch("shop.provider.was_charged", return_value=False),
        mock.patch("shop.tasks.requests.post"),
        mock.patch("requests.get"),
        mock.patch.object(httpx.HTTPTransport, "__init__", return_value=None),
        mock.patch.object(httpx.HTTPTransport, "__enter__"),
        mock.patch.object(httpx.HTTPTransport, "__exit__", return_value=None),
        mock.patch.object(httpx.HTTPTransport, "handle_request", answer),
    ):
        yield


def run(name, client):
    pk = Order.objects.create().pk
    args = [] if name == "nightly" else [pk]
    with providers():
        if name in VIEWS:
            client.post(f"/{name}/{pk}/")
        elif name in OPERATIONS:
            getattr(tasks, name).enqueue(pk)
        elif WAY == "direct":
            getattr(tasks, name)(*args)
            return
        elif name == "resource_ok":  # an eager call would warn of its option
            with stored_calls():
                tasks.resource_ok.delay(pk)
                drain()
        else:
            getattr(tasks, name).delay(*args)
        if WAY != "eager" or name in OPERATIONS:
            drain()


if WAY == "eager":

    class TestPrograms(TestCase):
        @classmethod
        def setUpTestData(cls):
            tasks.credit_ok.delay(Order.objects.create().pk)

    for name in TASKS + OPERATIONS + VIEWS:
        setattr(TestPrograms, f"test_{name}", lambda self, name=name: run(name, self.client))
else:

    @pytest.mark.django_db(transaction=WAY == "commit")
    @pytest.mark.parametrize("name", TASKS + OPERATIONS + VIEWS)
    def test_program(name, client):
        run(name, client)
