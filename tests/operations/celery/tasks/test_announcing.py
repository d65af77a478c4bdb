"""The dispatcher runs the project's receivers and error callbacks once, outside any transaction."""

from unittest import mock

import pytest
from celery import signals
from django.db import close_old_connections, connection
from django.db.models.functions import Now

from operations.celery.dispatcher import endings
from operations.celery.tasks import declaration
from operations.models import Operation
from operations.store.claiming import claims
from operations.store.ending import announcements, rescue
from tests.operations.celery.tasks import declare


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
    Operation.objects.filter(state="dead").update(sent_at=Now())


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
