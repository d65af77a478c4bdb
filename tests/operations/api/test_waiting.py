"""``Prefer: wait``."""

import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from django.contrib.auth.models import User
from django.db import connection, transaction
from django.test import Client

from operations.api import waiting
from operations.http import tokens
from operations.models import Operation
from tests.lab.waiting import wait_until
from tests.operations.api.client import SCRIPTED

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("header", "seconds"),
    [
        ("wait=5", 5),
        ('respond-async, WAIT = "7" ; x=y', 7),
        ("wait=1, wait=9", 1),
        ('x="a, wait=3", wait=4', 4),
        ("x; wait=3", 0),
        *((bad, 0) for bad in ("", "wait", "wait=-1", "wait=1.5", "wait=²", "wait=x, wait=2")),
        pytest.param("wait=" + "9" * 5000, 0, id="digits"),
        pytest.param('"\\' * 10_000, 0, id="quotes"),
    ],
)
def test_the_header_is_read_leniently(header, seconds):
    assert waiting.preferred_wait(header) == seconds


@pytest.fixture
def send(database, broker, cache_server, settings):
    """Sends a request that prefers to wait for longer than the test may take."""
    settings.SEKALI_MAX_WAIT = 1000
    token = tokens.issue(User.objects.create(username="patient"), "test", timedelta(hours=1))

    def send(method="POST", url=SCRIPTED, *, wait=1000, threads=True, **meta):
        headers = {"Authorization": f"Bearer {token}", "Idempotency-Key": "k"}
        meta |= {"wsgi.multithread": threads, "HTTP_PREFER": f"wait={wait}"}
        return Client().generic(method, url, headers=headers, **meta)

    return send


@pytest.fixture
def waiter(send, monkeypatch):
    """Starts such a request in a thread, and returns its future once it waits."""
    monkeypatch.setattr(waiting, "stopping", threading.Event())

    def run(*arguments):
        try:
            return send(*arguments)
        finally:
            connection.close()

    def start(*arguments):
        before = len(waiting._waiters)
        future = pool.submit(run, *arguments)
        wait_until(lambda: len(waiting._waiters) > before)
        return future

    with ThreadPoolExecutor(4) as pool:
        yield start
        waiting.stopping.set()


def test_waiters_return_when_the_operation_ends_and_others_do_not_wait(send, waiter, settings):
    settings.SEKALI_MAX_WAITERS = 3
    first = waiter()
    url = f"/api/v1/operations/{Operation.objects.get().pk}"
    futures = [first, waiter(), waiter("GET", url)]
    beyond = send()
    assert (beyond.status_code, beyond.get("Preference-Applied")) == (202, None)
    assert beyond["Retry-After"]
    assert not any(future.done() for future in futures)
    cancelled = send("POST", f"{url}/cancel")
    for response in (future.result() for future in futures):
        assert (response.status_code, response.json()["state"]) == (200, "cancelled")
        assert response["ETag"] == cancelled["ETag"]
        assert (response["Preference-Applied"], response.get("Retry-After")) == ("wait=1000", None)
    assert "Idempotent-Replayed" not in first.result()
    assert not waiting._waiters


def test_the_wait_is_bounded(send, settings):
    settings.SEKALI_MAX_WAIT = 1
    accepted = send(wait=0)
    unchanged = send("GET", accepted["Location"], HTTP_IF_NONE_MATCH=accepted["ETag"])
    assert (unchanged.status_code, unchanged["Preference-Applied"]) == (304, "wait=1")
    assert "Prefer" in accepted["Vary"]
    assert "Prefer" in unchanged["Vary"]


def test_nobody_waits_in_a_transaction_or_in_the_last_thread(send, waiter, settings):
    settings.SEKALI_MAX_WAITERS = None
    assert "Preference-Applied" not in send(threads=False)
    with transaction.atomic():
        assert "Preference-Applied" not in send()
    waiter()
    assert "Preference-Applied" not in send()


def test_an_outage_during_the_wait_leaves_the_request_accepted(waiter, postgres):
    future = waiter()
    postgres.shut_down()
    assert (future.result().status_code, future.result().json()["state"]) == (202, "pending")
