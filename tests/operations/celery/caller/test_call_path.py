"""What a call costs its caller, and what the caller does if a server is slow, full or refuses."""

import asyncio
import select
import threading
from contextlib import nullcontext, suppress
from unittest import mock

import psycopg
import pytest
from amqp.exceptions import NotFound, PreconditionFailed
from celery import chord
from celery.app.trace import build_tracer
from celery.contrib.django.task import DjangoTask
from django.db import connection, connections, transaction
from django.db.models.functions import Now
from kombu import Producer
from kombu.exceptions import EncodeError
from psycopg_pool import ConnectionPool

from operations.celery.caller import database as caller_database
from operations.celery.child import run as child_run
from operations.celery.dispatcher import dispatching
from operations.models import DeadLetter, Operation
from operations.store.accepting import acceptance
from operations.store.database import deadline
from operations.store.database.forks import separate_connection
from tests.lab import durable as celery_tasks
from tests.lab.brokers import rabbit_server
from tests.lab.connecting import connected_with, login
from tests.lab.durable.callers import app, echo, either, proxy, sent, sql, stored
from tests.lab.durable.echo_app import declare, resend, take
from tests.lab.proxy import Proxy
from tests.lab.waiting import PATIENCE, wait_until

pytestmark = pytest.mark.slow

__all__ = ["app", "echo", "either", "login", "proxy", "rabbit_server"]


@pytest.mark.parametrize("age", [0, None])
@pytest.mark.parametrize("way", ["delay", "delay_on_commit"])
def test_the_round_trips_of_a_call(echo, database, way, age):
    def round_trips(block, call):
        before = len(proxy.requests)
        with block():
            sql("SELECT 1")
            call([1])
        return len(proxy.requests) - before

    with (
        Proxy(database) as proxy,
        connected_with(HOST="127.0.0.1", PORT=proxy.port, CONN_MAX_AGE=age),
    ):
        connection.settings_dict["CONN_HEALTH_CHECKS"] = False
        in_transaction = 1 if way == "delay" else 3  # it asks at the call whether it is refused
        for block, expected in (nullcontext, 1), (transaction.atomic, in_transaction):
            round_trips(block, getattr(echo, way))  # a session prepares its statement once
            assert round_trips(block, getattr(echo, way)) - round_trips(block, len) == expected
    assert len(sent(echo.app)) == Operation.objects.count() == 4


def test_a_call_builds_no_redis_client_and_survives_a_restart_of_redis(echo, broker):
    echo.delay(1)
    with mock.patch("redis.Redis.__init__", side_effect=AssertionError("a new client")):
        echo.delay(2)
    assert sent(echo.app) == [1, 2]
    broker.restart()
    echo.delay(3)
    assert sent(echo.app) == [3]


@pytest.mark.parametrize("protocol", [1, 2])
def test_a_list_that_is_filled_before_the_commit_is_sent_whole(either, protocol):
    either.app.conf.task_protocol, ids = protocol, []
    with transaction.atomic():
        transaction.on_commit(lambda: ids.append(2))
        either.delay_on_commit(ids)
        ids.append(1)
    (message,) = take(either.app)
    body = message.payload
    assert (body["args"] if isinstance(body, dict) else body[0]) == [[1, 2]]
    assert stored() == ([[1, 2]] if either.sekali else [])
    if protocol == 2:
        assert message.headers["argsrepr"] == "([1, 2],)"


def test_the_commit_itself_has_the_full_list(echo):
    """So a worker or a dispatcher never sees the other one, even if the caller dies."""
    ids, kwargs = [], {}

    def die():
        raise SystemExit

    with suppress(SystemExit), transaction.atomic():
        transaction.on_commit(die)
        echo.apply_async_on_commit([ids], kwargs)
        ids.append(1)
        kwargs["page"] = 2
    payload = Operation.objects.get().payload
    assert (payload["args"], payload["kwargs"], take(echo.app)) == ([[1]], {"page": 2}, [])


def test_a_projects_test_sees_the_full_list(app_with_db, django_capture_on_commit_callbacks):
    """Its transaction never commits."""
    with django_capture_on_commit_callbacks(execute=True):
        declare(app_with_db, base=DjangoTask).delay_on_commit(ids := [])
        assert stored() == [[]]
        ids.append(1)
    assert stored() == [[1]]


def test_delay_sends_the_list_as_it_was(either):
    with transaction.atomic():
        either.delay(ids := [])
        ids.append(1)
    assert sent(either.app) == [[]]


def test_what_follows_from_the_arguments_is_that_of_the_commit(app):
    options = {"base": DjangoTask, "sekali": {"resource": "order:{order}"}}
    task = celery_tasks.declare(app, lambda order=0: order, name="ships", **options)
    for _ in range(2):
        with transaction.atomic():
            task.apply_async_on_commit(kwargs=(kwargs := {}), key="k")
            kwargs["order"] = 7
    assert Operation.objects.get().resource == "order:7"


def test_unique_calls_are_compared_by_their_full_lists(app):
    options = {"base": DjangoTask, "sekali": {"unique": "{ids}"}}
    task = celery_tasks.declare(app, lambda ids: ids, name="indexes", **options)
    with transaction.atomic():
        for number in (1, 2, 1):
            task.delay_on_commit(ids := [])
            ids.append(number)
    assert stored() == [[1], [2]]


@pytest.mark.parametrize("is_wrong_at_first", [True, False])
def test_arguments_are_judged_at_the_commit(either, is_wrong_at_first):
    ids = [object()] if is_wrong_at_first else []
    with pytest.raises(EncodeError), transaction.atomic():
        either.delay_on_commit([1])
        either.delay_on_commit(ids)
        ids.append(object())
    assert (sent(either.app), stored()) == ([[1]], [[1]] if either.sekali else [])


@pytest.mark.parametrize("is_full", [True, False])
def test_an_async_view_does_not_wait_for_the_pool_that_its_loop_holds(echo, is_full):
    waits, getconn = [], ConnectionPool.getconn

    def note_wait(pool, timeout=None):
        waits.append(timeout)
        return getconn(pool, timeout)

    async def view():
        return echo.delay(1).state

    pooled = {"OPTIONS": {"pool": {"min_size": 1}}, "CONN_MAX_AGE": 0}
    with connected_with(**pooled) as own, mock.patch.dict(connections.settings["default"], pooled):
        own.pool.open(wait=True)
        with (
            own.pool.connection() if is_full else nullcontext(),
            mock.patch.object(ConnectionPool, "getconn", note_wait),
        ):
            assert asyncio.run(view()) == "PENDING"
    assert len(waits) == 2
    assert max(waits) < 0.1
    assert sent(echo.app) == stored() == [1]


def test_a_view_waits_for_a_migration_though_its_login_has_another_role(
    echo, login, database, monkeypatch
):
    answers, is_busy = [], deadline._is_busy
    monkeypatch.setattr(caller_database, "PATIENCE", 0.1)
    monkeypatch.setattr(deadline, "TO_RESPOND", PATIENCE)
    with psycopg.connect(database) as migration, connected_with(**login):

        def ask(raw):
            is_waiting = migration.execute("SELECT FROM pg_locks WHERE NOT granted").rowcount
            if not is_waiting:  # the machine is slow
                return True
            answers.append(is_busy(raw))
            if len(answers) == 3:
                migration.commit()
            return answers[-1]

        monkeypatch.setattr(deadline, "_is_busy", ask)
        migration.execute("LOCK operations_operation")
        with transaction.atomic():
            echo.delay(1)
    assert (answers, sent(echo.app), stored()) == ([True] * 3, [1], [1])


@pytest.mark.new_database
@pytest.mark.parametrize("is_separate", [False, True])
def test_a_database_that_is_slow_to_connect_stores_every_call(echo, database, is_separate):
    with Proxy(database) as proxy:
        slow = {"HOST": "127.0.0.1", "PORT": proxy.port, "CONN_MAX_AGE": 0, "OPTIONS": {}}
        for key in (None, "k"):
            proxy.keep_reply(b"user\0")
            (timer := threading.Timer(3.2, proxy.heal)).start()
            with connected_with(**slow), separate_connection() if is_separate else nullcontext():
                echo.apply_async([1], key=key)
            timer.join()
    assert sent(echo.app) == stored() == [1, 1]


@pytest.mark.parametrize("key", [None, "k"])
def test_a_repeated_insert_tolerates_that_the_first_one_commits_late(echo, proxy, key):
    find_new, asked = acceptance.find_new, []

    def not_yet_committed(id):
        asked.append(id)
        return None if len(asked) == 1 else find_new(id)

    proxy.reset_after(
        b"INSERT INTO operations_operation" if key else b"* FROM operations_insert_calls"
    )
    with (
        connected_with(CONN_MAX_AGE=0),  # so that the statement is not prepared first
        mock.patch.object(acceptance, "find_new", not_yet_committed),
    ):
        result = echo.apply_async([1], key=key)
    assert asked
    assert Operation.objects.get().payload["celery"]["id"] == result.id


@pytest.mark.parametrize("retries", [0, 1])
def test_in_an_outage_a_task_starts_a_chord_and_its_replacement(
    app, echo, broker, proxy, monkeypatch, retries
):
    def start(self):
        if self.request.retries < retries:
            raise self.retry(countdown=0)
        proxy.close()
        chord([echo.s(1), echo.s(2)], echo.s()).delay()
        return self.replace(chord([echo.s(3), echo.s(4)], echo.s()))

    monkeypatch.setattr(
        child_run, "_prepare_process", lambda _: None
    )  # it changes the whole process
    app.conf.result_backend = broker.url
    task = celery_tasks.declare(app, start, name="starts", bind=True)
    task.delay()
    for _ in range(retries + 1):
        dispatching.step()
        (message,) = take(app)
        headers = message.headers | {"delivery_info": message.delivery_info}
        headers["sekali"]["claimed_by"] = "a worker"
        tracer = child_run._Tracer(task, build_tracer("starts", task, app=app))
        tracer(headers["id"], [], {}, headers)
    assert sent(app) == [1, 2, 3, 4]


@pytest.mark.parametrize("refusal", [PreconditionFailed, NotFound])
def test_the_refusal_of_an_earlier_message_does_not_end_a_call(echo, refusal):
    errors, publish = [refusal("It was about the one before.", (60, 40))], Producer.publish

    def notice_late(producer, *args, **options):
        if errors:
            raise errors.pop()
        return publish(producer, *args, **options)

    with mock.patch.object(Producer, "publish", notice_late):
        echo.delay(1)
    assert sent(echo.app) == stored() == [1]


@pytest.mark.new_database
def test_a_message_that_is_too_large_for_rabbitmq_ends_only_its_own_call(app, echo, rabbit_server):
    app.conf.update(broker_url=rabbit_server.url, task_default_queue="sizes")
    usual = rabbit_server.evaluate("element(2, application:get_env(rabbit, max_message_size)).")
    rabbit_server.evaluate("application:set_env(rabbit, max_message_size, 5000).")
    try:
        huge = echo.delay("x" * 10_000)
        with app.producer_or_acquire() as producer:
            assert select.select([producer.connection.connection.sock], [], [], PATIENCE)[0]
        small = echo.delay(1)
        assert [each.headers["id"] for each in wait_until(lambda: take(app, "sizes"))] == [small.id]
        Operation.objects.filter(pk=huge.id).update(due_at=Now())
        resend()
    finally:
        rabbit_server.evaluate(f"application:set_env(rabbit, max_message_size, {usual}).")
    assert DeadLetter.objects.get().error_type == "MessageRefused"
    assert [Operation.objects.get(pk=each.id).state for each in (huge, small)] == [
        "dead",
        "pending",
    ]
