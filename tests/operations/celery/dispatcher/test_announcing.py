"""An ending reaches the project's receivers and error callbacks once, outside any transaction."""

from collections import deque
from contextlib import nullcontext
from unittest import mock

import pytest
from celery import signals
from celery.worker import state
from celery.worker.request import Request
from django.db import close_old_connections, connection
from django.db.models.functions import Now

from operations import Handle
from operations.celery.dispatcher import endings
from operations.celery.main import writes
from operations.celery.main.requests import StoredRequest
from operations.celery.tasks import declaration
from operations.models import Operation
from operations.store.claiming import claims
from operations.store.database import DatabaseUnavailable
from operations.store.ending import announcements, rescue
from operations.store.waiting import delivery, expiry
from tests.lab.durable import declare
from tests.lab.durable.echo_app import take


class Killed(BaseException):
    pass


@pytest.fixture
def echo(durable_app, database, broker, settings):
    settings.SEKALI_MAX_LOSSES = 1
    durable_app.conf.result_backend = broker.url
    return declare(durable_app, lambda value: value, name="echo")


def lose():
    assert claims.claim(Operation.objects.get().pk, "celery:echo", claimed_by="p#1", fifo=False)
    rescue.rescue_claims_of("p")


def announce():
    endings.announce(list(declaration.tasks))


def let_the_reservation_expire():
    Operation.objects.filter(state__in=["dead", "cancelled"]).update(sent_at=Now())


@pytest.mark.parametrize("name", ["task_failure", "task_revoked"])
def test_code_that_closes_the_connection_runs_once(echo, name, request):
    seen = []

    def note(what):
        seen.append((what, connection.in_atomic_block))
        close_old_connections()
        connection.close()

    def receiver(**_):
        note(name)

    def errback(request, error, traceback):
        note("errback")

    getattr(signals, name).connect(receiver)
    request.addfinalizer(lambda: getattr(signals, name).disconnect(receiver))
    result = echo.apply_async([1], link_error=declare(echo.app, errback, name="errback").s())
    lose() if name == "task_failure" else result.revoke()
    for _ in range(3):
        announce()
    assert seen == [("errback", False)] * (name == "task_failure") + [(name, False)]


def test_another_dispatcher_takes_over_and_repeats_no_call(echo):
    result = echo.apply_async([1], link_error=echo.s())
    lose()
    with mock.patch.object(announcements, "finish", side_effect=Killed), pytest.raises(Killed):
        announce()
    announce()
    assert Operation.objects.get(state="dead").announced is None
    let_the_reservation_expire()
    announce()
    assert Operation.objects.get(state="dead").announced
    assert Operation.objects.get(state="pending").payload["args"] == [result.id]


def test_a_callback_that_kills_the_dispatcher_is_given_up(echo):
    def errback(request, error, traceback):
        raise Killed

    echo.apply_async([1], link_error=declare(echo.app, errback, name="errback").s())
    lose()
    for _ in range(2):
        with pytest.raises(Killed):
            announce()
        let_the_reservation_expire()
    announce()


def test_a_backend_that_is_down_is_told_later(echo):
    result = echo.delay(1)
    lose()
    with mock.patch.object(echo.backend, "get", side_effect=OSError("down")):
        for _ in range(3):
            announce()
    assert result.state == "PENDING"
    announce()
    assert result.state == "FAILURE"


@pytest.fixture
def revocations(monkeypatch):
    monkeypatch.setattr(writes, "waiting", deque())
    seen = []

    def receiver(request, expired, **_):
        seen.append((request.id, expired))

    signals.task_revoked.connect(receiver)
    yield seen
    signals.task_revoked.disconnect(receiver)
    state.revoked.clear()


def expired_request(task):
    """Return the worker's request for a call that has expired since its message was sent."""
    task.delay(1)
    (message,) = take(task.app)
    message.headers["expires"] = past = "2020-01-01T00:00:00+00:00"
    row = Operation.objects.get()
    row.payload["celery"]["expires"] = past
    Operation.objects.update(expires_at=past, payload=row.payload)
    return request_of(task, message)


def request_of(task, message):
    cls = type("Request", (StoredRequest, Request), {})
    return cls(message, app=task.app, task=task, on_ack=mock.Mock())


def outage():
    return mock.patch.object(delivery, "find", side_effect=DatabaseUnavailable)


@pytest.mark.parametrize("first", [writes.catch_up, expiry.expire], ids=["worker", "dispatcher"])
@pytest.mark.parametrize("is_outage", [False, True])
def test_an_expiry_is_announced_once_whoever_stores_it(echo, revocations, is_outage, first):
    request = expired_request(echo)
    with outage() if is_outage else nullcontext():
        assert request.revoked()
    assert request.acknowledged
    assert len(revocations) == (not is_outage)
    for step in (first, announce, writes.catch_up, let_the_reservation_expire, announce):
        step()
    assert revocations == [(request.id, True)]
    assert echo.AsyncResult(request.id).state == "REVOKED"


def test_an_expiry_is_announced_if_the_outage_has_lost_the_row(echo, revocations):
    request = expired_request(echo)
    Operation.objects.all().delete()
    with outage():
        assert request.revoked()
    writes.catch_up()
    announce()
    assert revocations == [(request.id, True)]


def test_the_dispatcher_announces_an_expiry_that_the_worker_could_not(echo, revocations):
    request = expired_request(echo)
    down = mock.patch.object(echo.backend, "mark_as_revoked", side_effect=OSError)
    with down, pytest.raises(OSError):  # noqa: PT011
        request.revoked()
    let_the_reservation_expire()
    announce()
    assert revocations == [(request.id, True)]


@pytest.mark.parametrize("is_outage", [False, True])
def test_an_expired_copy_of_a_message_does_not_revoke_a_dead_call(echo, revocations, is_outage):
    request = expired_request(echo)
    Operation.objects.update(expires_at=None)
    lose()
    with outage() if is_outage else nullcontext():
        assert request.revoked()
    writes.catch_up()
    announce()
    assert (revocations, echo.AsyncResult(request.id).state) == ([], "FAILURE")


def running_request(task, *, is_claimed=True):
    task.delay(1)
    request = request_of(task, *take(task.app))
    request.time_start, ticket = 1, request.ticket
    if is_claimed:
        assert claims.claim(ticket.id, ticket.kind, claimed_by=ticket.claimed_by, fifo=False)
    return request


@pytest.mark.parametrize("steps_before", [0, 1, 2], ids=["running", "cancelled", "announced"])
def test_a_termination_is_announced_once(echo, revocations, steps_before):
    """The caller's ``revoke()`` ends a call at once if the child has yet to claim that call."""
    request = running_request(echo, is_claimed=not steps_before)

    def cancel():
        assert Handle(request.ticket.id).cancel()
        assert Operation.objects.get().state == "cancelled"

    for step in (cancel, announce)[:steps_before]:
        step()
    request.terminate(mock.Mock())
    assert request.acknowledged
    let_the_reservation_expire()
    announce()
    assert revocations == [(request.id, False)]


def test_a_termination_does_not_revoke_a_call_that_was_reported_as_lost(echo, revocations):
    request = running_request(echo)
    rescue.rescue_claims_of(request.ticket.claimed_by)
    announce()
    request.terminate(mock.Mock())
    assert (revocations, echo.AsyncResult(request.id).state) == ([], "FAILURE")


def test_a_termination_in_an_outage_is_announced_at_once(echo, revocations):
    request = running_request(echo)
    with mock.patch.object(announcements, "revoke", side_effect=DatabaseUnavailable):
        request.terminate(mock.Mock())
    assert revocations == [(request.id, False)]
    writes.catch_up()
    announce()
    assert (len(revocations), Operation.objects.get().state) == (1, "cancelled")


def test_the_dispatcher_announces_a_termination_that_the_backend_has_missed(echo, revocations):
    request = running_request(echo)
    down = mock.patch.object(echo.backend, "mark_as_revoked", side_effect=ConnectionRefusedError)
    with down, pytest.raises(ConnectionRefusedError):
        request.terminate(mock.Mock())
    announce()
    assert revocations == [(request.id, False)]
    assert echo.AsyncResult(request.id).state == "REVOKED"
