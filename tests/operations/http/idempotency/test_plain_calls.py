"""A call that isn't stored waits for the end of the transaction that ``@idempotent`` opens."""

import json

import pytest
from asgiref.sync import sync_to_async
from celery import group
from celery.exceptions import TimeoutError as TaskTimeout
from django.db import connection, transaction
from django.http import HttpResponse
from kombu import Producer
from kombu.common import Broadcast
from kombu.exceptions import EncodeError
from rest_framework.response import Response

from operations.api import idempotent
from operations.celery import make_durable
from tests.lab.idempotent_site import Open, OwnTransaction, elsewhere, save, saved


def work(number): ...


@pytest.fixture
def app(durable_app):
    make_durable(durable_app, only=[])
    return durable_app


@pytest.fixture
def charge(app):
    return app.task(name="shop.charge", shared=False)(work)


@pytest.fixture
def sent(monkeypatch):
    """For each message, its arguments and the number of rows that a worker would see."""
    seen, publish = [], Producer._publish

    def note(self, body, *args, **kwargs):
        seen.append((json.loads(body)[0], elsewhere(saved)))
        return publish(self, body, *args, **kwargs)

    monkeypatch.setattr(Producer, "_publish", note)
    return seen


def serve(site, call, **options):
    def view(request):
        save(), call()
        return Response(status=201)

    site.serve(view, atomic=True, **options)


@pytest.mark.parametrize("base", [Open, OwnTransaction])
def test_the_task_finds_the_views_row(site, app, charge, sent, base):
    def call():
        charge.delay(1)
        app.send_task("other.service", [2])
        group(charge.s(3), charge.s(4)).delay()

    serve(site, call, base=base)
    assert site.statuses() == [201, 201]
    assert sent == [([number], 1) for number in (1, 2, 3, 4)]


def test_so_does_the_task_of_an_async_view(site, charge, sent):
    async def view(_request):
        await sync_to_async(save)()
        await charge.adelay(1)
        charge.delay(2)
        return HttpResponse(status=201)

    site.route(idempotent(atomic=True)(view))
    assert site.statuses(key="k" * 32) == [201, 201]
    assert sent == [([1], 1), ([2], 1)]


def test_a_broadcast_of_a_durable_task_waits_too(site, app, charge, sent):
    make_durable(app)
    app.conf.task_queues = [Broadcast("all")]
    serve(site, lambda: charge.apply_async([1], queue="all"))
    site.send()
    assert sent == [([1], 1)]


def test_a_rollback_does_not_drop_the_call(site, charge, sent):
    serve(site, lambda: (charge.delay(1), 1 / 0))
    assert site.send().status_code == 500
    assert sent == [([1], 0)]


def test_the_call_follows_the_callbacks(site, charge, sent):
    serve(site, lambda: (charge.delay(1), transaction.on_commit(lambda: sent.append("callback"))))
    site.send()
    assert sent == ["callback", ([1], 1)]


def test_a_closed_connection_drops_no_call(site, charge, sent):
    serve(site, lambda: (charge.delay(1), connection.close(), charge.delay(2)))
    site.send()
    assert sent == [([1], 0), ([2], 0)]


def test_a_failing_callback_does_not_drop_the_call(site, charge, sent):
    serve(site, lambda: (transaction.on_commit(lambda: 1 / 0), charge.delay(1)))
    assert site.send().status_code == 500
    assert sent == [([1], 1)]


def test_a_task_that_is_not_transactional_is_sent_at_once(site, app, sent):
    task = app.task(name="shop.alert", shared=False, sekali={"transactional": False})(work)
    serve(site, lambda: task.delay(1))
    site.send()
    assert sent == [([1], 0)]


def test_the_projects_own_transaction_holds_no_call(site, atomic_requests, charge, sent):
    serve(site, lambda: charge.delay(1))
    site.send()
    assert sent == [([1], 0)]


def test_the_arguments_are_read_at_the_call(site, charge, sent):
    def call():
        charge.delay(items := [1])
        items.append(2)
        with pytest.raises(EncodeError):
            charge.delay(connection)

    serve(site, call)
    assert site.send().status_code == 201
    assert sent == [([[1]], 1)]


def test_a_view_that_waits_for_the_result_sends_the_call_first(site, app, charge, sent):
    app.conf.result_backend = "cache+memory://"

    def call():
        result = charge.delay(1)
        with pytest.raises(TaskTimeout):
            result.get(timeout=0.01, interval=0.01)

    serve(site, call)
    assert site.send().status_code == 201
    assert sent == [([1], 0)]
