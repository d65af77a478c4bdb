"""The error callbacks of a call whose process is gone run inside the middleware's ``around()``."""

from contextlib import contextmanager
from contextvars import ContextVar
from unittest import mock

import psycopg
import pytest
from billiard.einfo import ExceptionInfo
from celery import chord, signals
from celery.app.task import Context
from celery.exceptions import TimeLimitExceeded
from django.contrib.auth.models import Group
from django.db import connection
from django.db.models.functions import Now

from operations import Handle, Refused, testing
from operations.celery.calls.publishing import Ticket
from operations.celery.canvas import overdue
from operations.celery.canvas.body import Body
from operations.celery.dispatcher import endings
from operations.celery.main.requests import StoredRequest
from operations.celery.tasks import declaration
from operations.models import Chord, Operation
from operations.store.claiming import claims
from operations.store.database import deadline
from operations.store.ending import rescue
from tests.lab.durable import declare
from tests.lab.durable.canvas_app import Tasks

pytestmark = pytest.mark.slow

caller = ContextVar("caller", default=None)


class Tenant:
    """Leaves its ``SET`` in place, as it may in an attempt."""

    def capture(self):
        return caller.get()

    @contextmanager
    def around(self, _claim, captured):
        if captured:
            connection.cursor().execute("SELECT set_config('app.tenant', %s, false)", [captured])
        if captured == "deleted":
            raise Refused("no_such_tenant")
        if captured == "locked":
            connection.cursor().execute("SELECT pg_advisory_lock(7)")
        yield
        if captured == "untidy":
            raise ValueError


def tenant():
    with connection.cursor() as cursor:
        cursor.execute("SELECT current_setting('app.tenant', true)")
        return cursor.fetchone()[0] or None


@contextmanager
def called_by(name):
    token = caller.set(name)
    yield
    caller.reset(token)


@pytest.fixture
def shop(durable_app, broker, settings, monkeypatch):
    settings.SEKALI_MIDDLEWARE = [f"{__name__}.Tenant"]
    durable_app.conf.result_backend = broker.url
    monkeypatch.setattr("celery._state._tls.current_app", durable_app)
    shop = Tasks(durable_app)
    shop.seen = []

    def failed(_request, _error, _traceback):
        shop.seen.append(tenant())
        Group.objects.get_or_create(name="failed")

    shop.failed = declare(durable_app, failed, name="shop.failed")
    return shop


def start(shop, name, claimed_by="gone#1"):
    with called_by(name):
        row = Operation.objects.get(pk=shop.part.apply_async(["a"], link_error=shop.failed.s()).id)
    assert claims.claim(row.id, row.kind, claimed_by=claimed_by, fifo=False)
    return row


def lose(shop, name):
    start(shop, name)
    rescue.rescue_claims_of("gone")
    endings.announce(list(declaration.tasks))


def time_out(shop, name):
    """Do what the main process does at a hard time limit."""

    class Celerys:
        _already_cancelled = _already_revoked = False

        def on_failure(self, _info):
            request = Context(id=task_id, errbacks=[shop.failed.s()])
            shop.app.backend.mark_as_failure(task_id, TimeLimitExceeded(1), request=request)

    row = start(shop, name)
    task_id = row.payload["celery"]["id"]
    request = object.__new__(type("Request", (StoredRequest, Celerys), {}))
    request.task, request.request_dict = shop.part, {"id": task_id}
    request.ticket = Ticket(row.id, sent=0.0, epoch=0, route="celery", claimed_by="gone#1")
    try:
        raise TimeLimitExceeded(1)
    except TimeLimitExceeded:
        request.on_failure(ExceptionInfo())


@pytest.mark.parametrize("kill", [lose, time_out])
def test_each_callback_gets_its_own_tenant_and_leaves_none_behind(database, shop, kill):
    for name in ("acme", None, "zeta"):
        kill(shop, name)
    assert (shop.seen, tenant()) == (["acme", None, "zeta"], None)
    assert {row.state for row in Operation.objects.all()} == {"dead"}


def test_receivers_of_task_failure_get_the_tenant(database, shop):
    def receiver(**_):
        shop.seen.append(tenant())

    signals.task_failure.connect(receiver)
    try:
        lose(shop, "acme")
    finally:
        signals.task_failure.disconnect(receiver)
    assert shop.seen == ["acme", "acme"]


@pytest.mark.parametrize("kill", [lose, time_out])
@pytest.mark.parametrize(
    ("name", "seen"), [("deleted", None), ("untidy", "untidy"), ("locked", None)]
)
def test_the_failure_is_reported_whatever_middleware_does(
    database, shop, caplog, monkeypatch, kill, name, seen
):
    monkeypatch.setattr(deadline, "TO_RESPOND", 1)
    with psycopg.connect(**connection.get_connection_params()) as killed_task:
        killed_task.execute("SELECT pg_advisory_lock(7)")
        kill(shop, name)
    assert shop.seen == [seen]
    assert shop.app.AsyncResult(Operation.objects.get().payload["celery"]["id"]).failed()
    assert "middleware_failed" in caplog.text


def test_the_errback_of_a_chord_with_a_cancelled_part_gets_the_tenant(database, shop):
    with called_by("acme"):
        chord(shop.parts("a"), shop.body.s().on_error(shop.failed.s())).delay()
    assert Handle(Operation.objects.get().id).cancel()
    endings.announce(list(declaration.tasks))
    assert shop.seen == ["acme"]


def test_the_errback_of_a_chord_that_the_dispatcher_finishes_gets_the_tenant(
    database, shop, monkeypatch
):
    with called_by("acme"):
        chord(shop.parts("a"), shop.body.s().on_error(shop.failed.s())).delay()
    with monkeypatch.context() as patch:
        patch.setattr(Body, "send", lambda *_, **__: None)
        testing.drain()
    connection.close()  # the attempt has left its tenant there
    monkeypatch.setattr(shop.body, "apply_async", mock.Mock(side_effect=ValueError))
    Chord.objects.update(due_at=Now())
    overdue.finish()
    assert shop.seen == ["acme"]


def test_in_a_test_case_the_callbacks_stay_in_its_transaction(db, shop):
    lose(shop, "acme")
    assert (shop.seen, Group.objects.filter(name="failed").count()) == (["acme"], 1)
    with psycopg.connect(**connection.get_connection_params()) as other:
        assert other.execute("SELECT FROM auth_group WHERE name = 'failed'").rowcount == 0
