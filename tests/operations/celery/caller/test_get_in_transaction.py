"""``get()`` says so when its own transaction holds back the call, and otherwise waits as before."""

import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from unittest import mock

import pytest
from celery import chord, group
from celery.exceptions import TimeoutError as CeleryTimeoutError
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from operations import testing
from operations.celery.caller import waiting
from tests.lab import durable as celery_tasks
from tests.lab.durable.callers import app
from tests.lab.durable.echo_app import declare

pytestmark = pytest.mark.slow

__all__ = ["app"]

CALLS = {
    "delay": lambda task: task.delay(1),
    "countdown": lambda task: task.apply_async([1], countdown=60),
    "chosen id": lambda task: task.apply_async([1], task_id="invoice 7; 100%"),
    "by id": lambda task: task.app.AsyncResult(task.delay(1).id),
    "group": lambda task: group(task.s(1), task.s(2)).delay(),
    "chain": lambda task: (task.s(1) | task.s() | task.s()).delay(),
    "chain to a group": lambda task: (task.s(1) | group(task.s(), task.s())).delay(),
    "chord": lambda task: chord([task.s(1), task.s(2)])(task.s()),
}


class Waits(Exception):
    """Ends a wait without a time-out."""


def stop_waiting():
    raise Waits


@pytest.fixture(params=["redis", "polled"])
def quote(request, app, broker):
    app.conf.result_backend = broker.url if request.param == "redis" else "cache+memory://"
    return celery_tasks.declare(app, lambda value: value, name="quote")


def warned(caplog):
    records = [each for each in caplog.records if "task_awaited_in_transaction" in each.message]
    return [(each.task, each.task_id) for each in records]


def assert_waits(result):
    with pytest.raises(Waits):
        result.get(interval=0.01, on_interval=stop_waiting)


@pytest.mark.parametrize("call", CALLS)
def test_without_a_time_out_it_raises(quote, caplog, call):
    with transaction.atomic(), pytest.raises(RuntimeError, match="inside the transaction"):
        CALLS[call](quote).get(on_interval=stop_waiting)
    assert [task for task, _ in warned(caplog)] == ["quote"]


@pytest.mark.quick
def test_with_a_time_out_it_warns_and_waits(quote, caplog):
    with transaction.atomic():
        result = quote.delay(1)
        with pytest.raises(CeleryTimeoutError):
            result.get(timeout=0.01, interval=0.01)
    assert warned(caplog) == [("quote", result.id)]


def test_without_the_check_it_waits_in_vain(quote, monkeypatch):
    monkeypatch.setattr(waiting, "check", lambda *_: None)
    with transaction.atomic():
        assert_waits(quote.delay(1))


def test_a_transaction_that_the_project_commits_by_hand(quote):
    transaction.set_autocommit(False)
    try:
        with pytest.raises(RuntimeError, match="inside the transaction"):
            quote.delay(1).get(on_interval=stop_waiting)
    finally:
        transaction.rollback()
        transaction.set_autocommit(True)


@contextmanager
def beside_a_held_call(quote, caplog):
    with transaction.atomic():
        quote.delay("held")
        yield
    assert warned(caplog) == []


def test_calls_that_others_can_run_are_awaited(quote, caplog):
    unique = declare(quote.app, "unique", sekali={"unique": "all"})
    audit = declare(quote.app, "audit", sekali={"transactional": False})
    committed, _ = quote.apply_async([1], key="k"), unique.delay(1)
    with beside_a_held_call(quote, caplog):
        assert_waits(committed)
        assert_waits(quote.apply_async([1], key="k"))
        assert_waits(unique.delay(1))
        assert_waits(audit.delay(1))
        assert_waits(quote.app.AsyncResult("no call"))


def test_another_thread_waits(quote, caplog):
    with beside_a_held_call(quote, caplog), ThreadPoolExecutor(1) as other:
        task_id = quote.delay(1).id
        other.submit(lambda: assert_waits(quote.app.AsyncResult(task_id))).result()


@pytest.mark.parametrize("call", ["delay", "group", "chain"])
def test_it_returns_after_drain(quote, caplog, call):
    with beside_a_held_call(quote, caplog):
        result = CALLS[call](quote)
        testing.drain()
        assert result.get() == ([1, 2] if call == "group" else 1)


def test_it_returns_a_result_that_the_backend_has(quote, caplog):
    quote.backend.mark_as_done(task_id := str(uuid.uuid4()), "earlier")
    with beside_a_held_call(quote, caplog):
        assert quote.apply_async([1], task_id=task_id).get() == "earlier"


def test_an_error_of_the_backend_is_left_to_celery(quote, caplog):
    with beside_a_held_call(quote, caplog):
        result = quote.delay(1)
        with mock.patch.object(result, "ready", side_effect=ConnectionError):
            assert_waits(result)


def test_a_test_that_counts_queries_sees_none(quote):
    with transaction.atomic():
        result = quote.delay(1)
        with CaptureQueriesContext(connection) as queries, pytest.raises(RuntimeError):
            result.get(on_interval=stop_waiting)
    assert len(queries) == 0
