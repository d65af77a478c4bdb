"""Tests whose outcome an extra run must not change, and other ways to replace a service."""

import http.client
import os
import random
import socket
from types import SimpleNamespace
from unittest import mock

import pytest
import responses
from django.core import mail
from django.core.cache import cache
from django.test import TestCase
from shop import provider, tasks
from shop.models import Order

from operations.testing import drain, resend_requests

LISTENER = "127.0.0.1", int(os.environ.get("LISTENER", "0"))
runs = []


def run(task, **fields):
    order = Order.objects.create(**fields)
    task.delay(order.pk)
    drain()
    return order


@pytest.fixture(scope="session", autouse=True)
def fails_at_the_end():
    yield
    assert not os.environ.get("BAD_TEARDOWN")


def test_counts_its_runs(db):
    runs.append(1)
    cache.set("kept", 1)
    run(tasks.pay_ok)


def test_sees_what_the_previous_test_has_left():
    assert (runs, cache.get("kept")) == ([1], 1)


def test_fails(db):
    run(tasks.credit)
    assert not os.environ.get("BAD_TEARDOWN")
    pytest.xfail("A test that doesn't pass isn't run again.")


def test_reaches_a_server(db):
    socket.create_connection(LISTENER).close()
    run(tasks.award)


@pytest.fixture(scope="module")
def kept_connection():
    connection = http.client.HTTPConnection(*LISTENER)
    connection.connect()
    yield connection
    connection.close()


def test_opens_a_connection_for_later(kept_connection):
    pass


def test_uses_that_connection(db, kept_connection):
    kept_connection.request("POST", "/")
    run(tasks.award)


def test_reaches_a_server_only_after_a_fault(db, monkeypatch):
    calls = []

    def pause():
        calls.append(1)
        if len(calls) > 1:
            socket.create_connection(LISTENER).close()

    monkeypatch.setattr(provider, "pause", pause)
    run(tasks.award)


@pytest.fixture
def paid(db):
    return run(tasks.pay)


def test_runs_its_task_in_a_fixture(paid):
    paid.refresh_from_db()
    assert paid.points == 5


@pytest.mark.parametrize("total", range(3))
def test_meets_a_known_cause(db, total):
    run(tasks.pay, attempts=total)


def test_calls_the_function(db):
    tasks.flag.run(Order.objects.create().pk)


class TestClass(TestCase):
    def test_with_subtests(self):
        for task in tasks.send_ok, tasks.newsletter:
            with self.subTest(task=task.name):
                mail.outbox.clear()
                run(task)
                assert len(mail.outbox) in (1, 3)


@responses.activate
def test_with_responses(db):
    responses.post(tasks.CHARGES)
    run(tasks.post)
    run(tasks.post_ok)


def test_with_a_fake_object(db):
    class Provider:
        def charge(self, amount, idempotency_key):
            pass

        def track(self, text):
            pass

    with mock.patch("shop.tasks.provider", Provider()):
        run(tasks.charge)
        run(tasks.charge_ok)


def test_with_a_function(db, monkeypatch):
    monkeypatch.setattr("shop.tasks.provider", SimpleNamespace(notify=lambda _text: None))
    run(tasks.dun)


@pytest.fixture(scope="module")
def resent():
    with resend_requests(review=True) as resent:
        yield resent


@pytest.mark.parametrize("number", [1, 2])
def test_keeps_a_shared_fixture_that_patches_the_client(db, client, resent, number):
    client.post(f"/idempotent_ok/{Order.objects.create().pk}/", {}, "application/json")
    assert len(resent) == number


def test_with_chance(db):
    for _ in range(random.randrange(1, 30)):
        Order.objects.create()
    tasks.nightly.delay()
    drain()
