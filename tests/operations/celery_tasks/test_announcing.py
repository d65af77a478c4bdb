"""The dispatcher runs the project's receivers and error callbacks once, outside any transaction."""

from unittest import mock

import pytest
from celery import Celery, chord, signals
from celery.app.task import Context
from django.db import close_old_connections, connection
from django.db.models.functions import Now

from operations.celery import DurableTask
from operations.celery.dispatcher import endings
from operations.celery.tasks import declaration
from operations.models import Operation
from operations.states import announcements, claims, rescue
from tests.operations.celery_tasks import declare
from tests.operations.celery_tasks.conftest import closing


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


def test_a_durable_task_s_chord_raises_the_error_of_its_part(db, broker):
    """The part and the chord fail between two looks of the caller."""
    with closing(Celery("shop", task_cls=DurableTask, set_as_current=False, fixups=[])) as app:
        app.conf.update(broker_url=broker.url, result_backend=broker.url)
        echo = declare(app, lambda value: value, name="echo")
        result = chord([echo.s(1)], echo.s()).delay()

        def work(*_):
            with app.connection_for_write() as server, server.channel() as channel:
                if message := channel.basic_get("celery", no_ack=True):
                    request = Context(message.headers | message.payload[2])
                    app.backend.mark_as_failure(request.id, KeyError("sku"), request=request)

        with pytest.raises(KeyError, match="sku"):
            result.get(on_interval=work)
