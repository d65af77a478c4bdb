"""A call is stored or refused, or else a worker stores its message before the task runs."""

import json
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from types import SimpleNamespace
from unittest import mock

import psycopg
import pytest
from celery import Celery, chord
from celery.app.trace import build_tracer
from celery.contrib.django.task import DjangoTask
from django.db import OperationalError, ProgrammingError, connection, transaction
from django.utils import timezone
from kombu.common import Broadcast

from operations import DatabaseUnavailable, testing
from operations.calling.submission import Submission
from operations.celery.caller import database as caller_database
from operations.celery.caller import inserting, left_out
from operations.celery.calls import running
from operations.celery.calls.publishing import Ticket
from operations.celery.main import consuming, unconfirmed, writes
from operations.celery.main.requests import StoredRequest
from operations.celery.main.verdicts import Verdict
from operations.dependencies import bulkhead
from operations.formats.task_ids import new_operation_id
from operations.models import DeadLetter, Operation
from sekali.conf import conf
from tests.lab.accepting import owner
from tests.lab.durable.callers import app, echo, sent, sql, stored
from tests.lab.durable.echo_app import declare, take
from tests.lab.tenants import TENANT, tenant

__all__ = ["app", "echo"]

ATOMIC = {"atomic": True}


class Tenants:
    def scope(self):
        return TENANT.get("")

    def capture(self):
        return TENANT.get(None)


def outage(error=DatabaseUnavailable):
    return mock.patch.object(inserting, "insert", side_effect=error)


def receive(task, *messages):
    return [consuming._verdict(task, each, mock.Mock()) for each in messages or take(task.app)]


def send_after_commit(call):
    with outage(), transaction.atomic():
        transaction.on_commit(call)


def again(message):
    """The broker delivers a plain message once more, as its sender has sent it."""
    message.headers.pop("sekali", None)
    message.delivery_info["redelivered"] = True
    return message


@pytest.fixture
def other_service(broker):
    with Celery("other", broker=broker.url, set_as_current=False, fixups=[]) as other:
        yield other


@contextmanager
def locked_table():
    with psycopg.connect(**connection.get_connection_params()) as session:
        session.execute("LOCK TABLE operations_operation")
        yield


# The caller


@pytest.mark.req("J1")
def test_a_call_that_is_not_stored_is_refused(app, echo):
    with outage(), pytest.raises(DatabaseUnavailable):
        echo.delay(1)
    assert (stored(), sent(app)) == ([], [])


@pytest.fixture(params=["main process", "child", "sekali_worker"])
def on_a_worker(request, app, monkeypatch):
    match request.param:
        case "main process":
            monkeypatch.setattr(running, "workers", {app})
        case "child":
            monkeypatch.setattr(bulkhead, "is_in_worker", lambda: True)
        case "sekali_worker":
            monkeypatch.setattr(conf, "SEKALI_ROLE", "worker")


def test_on_a_worker_the_call_goes_out_and_is_stored_later(app, on_a_worker):
    book = declare(app, "book", sekali=ATOMIC)
    with outage():
        book.delay(1)
    assert stored() == []
    assert receive(book) == [Verdict.RUN]
    assert stored() == [1]


def test_on_a_worker_a_call_in_a_transaction_is_refused(app, echo, on_a_worker):
    with outage(), transaction.atomic(), pytest.raises(OperationalError) as raised:
        echo.delay(1)
    assert (raised.type, stored(), sent(app)) == (DatabaseUnavailable, [], [])


@pytest.mark.new_database
@pytest.mark.parametrize("limit", ["lock_timeout", "statement_timeout"])
def test_an_insert_that_the_server_has_ended_is_not_in_doubt(app, echo, limit):
    echo.delay(1)
    sql(f"SET {limit} = '200ms'")
    with locked_table(), pytest.raises(DatabaseUnavailable):
        echo.delay(2)
    assert (stored(), sent(app)) == ([1], [1])


@pytest.mark.new_database
def test_a_caller_waits_for_a_busy_server(app, echo, monkeypatch):
    monkeypatch.setattr(caller_database, "PATIENCE", 0.1)
    sql("""
        CREATE FUNCTION pg_temp.work() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_sleep(0.5); RETURN NEW; END';
        CREATE TRIGGER work BEFORE INSERT ON operations_operation
        FOR EACH ROW EXECUTE FUNCTION pg_temp.work()
    """)
    echo.delay(1)
    assert (stored(), bool(Ticket.read(take(app)[0].headers))) == ([1], True)


def test_before_migrate_only_a_call_that_needs_no_row_is_sent(app, echo):
    with outage(left_out.NotMigrated):
        echo.delay(1)
        with pytest.raises(DatabaseUnavailable):
            declare(app, "book", sekali=ATOMIC).delay(2)
    assert ["sekali" in each.headers for each in take(app)] == [False]


def test_a_call_after_a_commit_is_stored_by_the_worker_with_all_its_values(app, settings):
    settings.SEKALI_MIDDLEWARE = [f"{__name__}.Tenants"]

    @app.task(name="ship", shared=False, sekali={"resource": "order:{order}"})
    def ship(order):
        pass

    def call(key):
        with tenant("acme"):
            return ship.apply_async([7], key=key, owner=owner(), priority=3, time_limit=9)

    call("stored")
    take(app)
    send_after_commit(partial(call, "sent"))
    assert receive(ship) == [Verdict.RUN]
    names = "scope", "captured", "owner", "priority", "resource", "queue", "deployment"
    by_caller, by_worker = Operation.objects.order_by("seq").values(*names, "payload")
    notes = [row.pop("payload")["celery"]["sekali"] for row in (by_caller, by_worker)]
    assert (by_worker, by_worker["captured"]) == (by_caller, {"Tenants": "acme"})
    assert notes[0]["chosen"] == notes[1]["chosen"] == ["time_limit"]
    assert call("sent").id == Operation.objects.latest("seq").task_id


def test_delay_on_commit_goes_out_if_it_can_only_be_made_after_the_commit(app):
    task = declare(app, base=DjangoTask)
    with outage(), transaction.atomic():
        sql("SET TRANSACTION READ ONLY")
        task.delay_on_commit(1)
    assert (receive(task), stored()) == ([Verdict.RUN], [1])


def test_a_used_key_runs_nothing_and_a_reused_one_is_logged(app, echo, caplog):
    echo.apply_async([1], key="k")
    take(app)
    for number, is_logged in (1, False), (2, True):
        send_after_commit(partial(echo.apply_async, [number], key="k"))
        assert (receive(echo), "call_not_stored" in caplog.text) == ([Verdict.DROP], is_logged)
    assert stored() == [1]


def test_expires_counts_from_the_call_and_not_from_the_end_of_the_outage(app):
    task = declare(app, sekali={"expires": timedelta(hours=1)})
    send_after_commit(task.delay)
    with mock.patch.object(unconfirmed, "_made_at", return_value=timezone.now() - timedelta(1)):
        receive(task)
    assert Operation.objects.get().expires_at < timezone.now()


def test_a_message_that_returns_after_the_retention_is_a_dead_letter(app, echo):
    send_after_commit(echo.delay)
    (message,) = take(app)
    message.delivery_info["redelivered"] = True
    with mock.patch.object(unconfirmed, "_made_at", return_value=timezone.now() - timedelta(999)):
        assert receive(echo, message) == [Verdict.DROP]
    assert DeadLetter.objects.get().error_type == "MayHaveRun"


def test_the_header_of_a_caller_that_sends_no_values_is_enough(app, echo):
    send_after_commit(partial(echo.delay, 1))
    (message,) = take(app)
    del message.headers["sekali"]["values"]
    assert (receive(echo, message), stored()) == ([Verdict.RUN], [1])


# What Celery sends


def test_a_link_of_an_outage_is_stored_once(app, echo):
    last = declare(app, "last")
    (echo.s(1) | last.si(2)).delay()
    take(app)
    with outage():
        testing.drain()
    (message,) = take(app)
    header = message.headers["sekali"]
    assert receive(last, message) == [Verdict.RUN]
    # After a lost worker, the first task sends its link again.
    message.headers["sekali"] = header | {"unconfirmed": str(new_operation_id())}
    assert receive(last, message) == [Verdict.DROP]
    assert Operation.objects.filter(kind="celery:last").count() == 1


def test_an_errback_gets_the_tenant_and_key_that_its_sender_could_not_read(app, echo, settings):
    """The main process reports a hard time limit, and has only the call's message."""
    settings.SEKALI_MIDDLEWARE = [f"{__name__}.Tenants"]
    refund = declare(app, "refund")
    with tenant("acme"):
        result = echo.apply_async(link_error=refund.si())
    (message,) = take(app)
    failed = Ticket.read(message.headers)
    request = SimpleNamespace(ticket=failed, request_dict=message.headers, task=echo)
    for is_outage in (True, False):  # the second report reaches the database, and joins the first
        with StoredRequest._reporting_failure(request, is_outage=is_outage):
            refund.apply_async(parent_id=result.id)
        assert receive(refund) == [Verdict.RUN] * is_outage
    row = Operation.objects.get(kind="celery:refund")
    assert (row.scope, row.captured) == ("acme", {"Tenants": "acme"})


@pytest.mark.parametrize("what", ["link", "body", "retry"])
def test_what_follows_a_plain_message_goes_out_too(app, echo, broker, what):
    app.conf.result_backend = broker.url

    @app.task(name="first", shared=False, bind=True)
    def first(self):
        if what == "retry":
            raise self.retry(countdown=0)

    with mock.patch.object(left_out, "why_without_store", return_value="it is a script"):
        (chord([first.s()], echo.si(1)) if what == "body" else first.s() | echo.si(1)).delay()
    (message,) = take(app)
    request = message.headers | message.payload[2] | {"delivery_info": message.delivery_info}
    with outage():
        build_tracer("first", first, app=app)(request["id"], [], {}, request)
    assert receive(first if what == "retry" else echo) == [Verdict.RUN]
    assert Operation.objects.count() == 1


# Plain messages


@pytest.mark.parametrize(
    ("options", "rows"),
    [(ATOMIC, 1), ({"atomic": False}, 0), ({"critical": True}, 0), ({}, 0), (False, 0)],
)
def test_a_plain_message_is_stored_if_an_option_needs_a_row(app, other_service, options, rows):
    task = declare(app, sekali=options)
    result = other_service.send_task("echo", [1])
    (message,) = take(app)
    assert (receive(task, message), bool(Ticket.read(message.headers))) == ([Verdict.RUN], rows)
    assert [row.task_id for row in Operation.objects.all()] == [result.id] * rows
    assert not any("argsrepr" in row.payload["celery"] for row in Operation.objects.all())


def test_a_broadcast_stays_plain(app, other_service):
    task = declare(app, sekali=ATOMIC)
    app.conf.task_queues = [Broadcast("everyone")]
    other_service.send_task("echo", [1])
    with other_service.connection() as broker, broker.channel() as channel:
        message = channel.basic_get("celery", no_ack=True)
    message.delivery_info |= {"exchange": "everyone", "routing_key": ""}
    assert (receive(task, message), stored()) == ([Verdict.RUN], [])


def test_only_a_redelivered_copy_of_the_same_message_joins_its_call(app, other_service):
    task = declare(app, sekali=ATOMIC)
    for number in (1, 1, 2):
        other_service.send_task("echo", [number], task_id="nightly")
    first, second, other = take(app)
    assert receive(task, first, second) == [Verdict.RUN] * 2
    testing.drain()
    assert receive(task, again(second), again(other)) == [Verdict.DROP, Verdict.RUN]
    assert Operation.objects.count() == 3


@pytest.mark.parametrize(("ignores_result", "rows"), [(True, 1), (False, 2)])
def test_unique_merges_no_message_whose_result_may_be_awaited(
    app, broker, other_service, ignores_result, rows
):
    app.conf.result_backend = broker.url
    task = declare(app, sekali={"unique": "all"})
    for _ in range(2):
        other_service.send_task("echo", ignore_result=ignores_result)
    receive(task)
    assert Operation.objects.count() == rows


@pytest.mark.parametrize("form", ["countdown", "protocol 1", "no canvas", "both protocols"])
def test_other_forms_of_a_plain_message_run_once(app, other_service, form):
    runs = []
    task = app.task(name="echo", shared=False, sekali=ATOMIC)(runs_into(runs))
    other_service.conf.task_protocol = 1 if form == "protocol 1" else 2
    result = other_service.send_task("echo", [1], countdown=600 if form == "countdown" else None)
    (message,) = take(app)
    if form == "no canvas":
        message.body = b"[[1], {}, null]"
    elif form == "both protocols":
        message.body = json.dumps({"task": "echo", "id": result.id, "args": [1], "kwargs": {}})
    is_resent = form in ("countdown", "protocol 1")
    assert receive(task, message) == [Verdict.DROP if is_resent else Verdict.RUN]
    Operation.objects.update(not_before=timezone.now(), due_at=timezone.now())
    testing.drain()
    assert runs == [1]


def runs_into(runs):
    def echo(number):
        runs.append(number)

    return echo


@pytest.mark.parametrize("error", [ProgrammingError, DatabaseUnavailable])
def test_a_plain_message_waits_in_an_outage_but_runs_before_migrate(app, other_service, error):
    task = declare(app, sekali=ATOMIC)
    other_service.send_task("echo", [1])
    (message,) = take(app)
    with mock.patch.object(Submission, "accept", side_effect=error):
        assert receive(task, message) == [Verdict.LATER]
        if error is ProgrammingError:
            writes.catch_up()
    writes.catch_up()
    assert receive(task, message) == [Verdict.RUN]
    is_stored = error is DatabaseUnavailable
    assert ("sekali" in message.headers, stored()) == (is_stored, [1] * is_stored)
