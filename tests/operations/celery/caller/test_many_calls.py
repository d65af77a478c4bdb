"""A transaction with many calls saves round trips, and otherwise behaves like one with few."""

import copy
import json
import multiprocessing
import os
import signal
import sys
import uuid
from contextlib import nullcontext, suppress
from datetime import timedelta
from unittest import mock

import pytest
from amqp.exceptions import MessageNacked, PreconditionFailed
from celery import group
from celery.contrib.django.task import DjangoTask
from celery.exceptions import SoftTimeLimitExceeded
from django.contrib.auth.models import Group
from django.db import IntegrityError, connection, transaction
from django.test.utils import CaptureQueriesContext
from django.utils import timezone
from django_tenants.postgresql_backend.base import DatabaseWrapper as TenantWrapper
from kombu import Producer, Queue
from kombu.exceptions import EncodeError

from operations import NotAccepting, operation
from operations.celery.caller import admitting, after_commit, groups, inserting
from operations.celery.caller.held_calls import HeldCalls
from operations.celery.calls.publishing import Ticket
from operations.celery.dispatcher import dispatching
from operations.celery.tasks import declaration
from operations.engine.attempts import executor
from operations.models import Operation
from operations.store.controls import kind_controls
from operations.store.database.swapping import as_default
from sekali.conf import conf
from tests.lab.accepting import operator
from tests.lab.brokers import rabbit_server
from tests.lab.connecting import connected_with
from tests.lab.durable.callers import app, echo, sent, sql, stored
from tests.lab.durable.echo_app import declare, make_overdue, resend, take
from tests.lab.waiting import PATIENCE
from tests.operations.celery.caller.call_loops import (
    ROWS,
    call,
    loop,
    receiving,
    redis_proxy,
    unsent,
)
from tests.operations.celery.caller.rollbacks import rolled_back

pytestmark = pytest.mark.slow

__all__ = ["app", "call", "echo", "rabbit_server", "redis_proxy"]


def inserts(queries):
    return sum("* FROM operations_insert_calls" in query["sql"] for query in queries)


@pytest.mark.quick
def test_calls_and_hooks_keep_their_order(app, call):
    seen = []
    with transaction.atomic():
        for row in range(40):
            if row in (13, 30):
                transaction.on_commit(lambda: seen.append(sent(app)))
            call(row, key="k" if row == 25 else None)
            with rolled_back():
                call("bad row")
    assert [*seen, sent(app)] == [[*range(13)], [*range(13, 30)], [*range(30, 40)]]
    assert stored() == [*range(40)]


def test_both_ways_of_calling_share_their_order_in_the_queue(app, echo):
    loop(lambda row: (echo.delay if row % 2 else echo.delay_on_commit)(row))
    assert sent(app) == ROWS


def test_ten_calls_count_as_ten_queries_in_each_transaction(call):
    loop(call)
    with transaction.atomic(), CaptureQueriesContext(connection) as during:
        call(0)
    with CaptureQueriesContext(connection) as queries:
        loop(call, range(10))
    assert inserts(queries) == len(queries) - len(["BEGIN", "COMMIT"]) == 10
    assert len(during) == inserts(during) <= 1


def test_a_test_case_runs_the_same_statement_for_each_call(app_with_db):
    task = declare(app_with_db)
    task.delay(0)
    with CaptureQueriesContext(connection) as queries:
        for row in ROWS:
            task.delay(row)
    assert inserts(queries) == len(queries) == len(ROWS)


def test_a_loop_uses_one_transaction_id(call):
    """PostgreSQL becomes slow for everybody while a transaction has more than 64."""
    loop(call)
    assert sql("SELECT count(DISTINCT xmin::text) FROM operations_operation") == (1,)


@pytest.mark.parametrize(
    ("statement", "key", "options"),
    [
        ("SET TRANSACTION READ ONLY", None, {}),
        ("SET LOCAL search_path = pg_catalog", None, {"server_side_binding": True}),
        ("SET TRANSACTION READ ONLY", "k", {}),
    ],
)
def test_a_transaction_that_stops_taking_calls_goes_on(app, echo, statement, key, options):
    with connected_with(OPTIONS=options), transaction.atomic():
        for row in ROWS:
            echo.delay(row)
        sql(statement)
        echo.apply_async(["first"], key=key)
        echo.delay("second")
        assert (sent(app), sql("SELECT 1")) == (["first", "second"], (1,))
    assert (sent(app), stored()) == (ROWS, [*ROWS, "first", "second"])


def test_a_read_only_loop_provokes_no_error_in_the_server(app, echo):
    with CaptureQueriesContext(connection) as queries, transaction.atomic():
        sql("SET TRANSACTION READ ONLY")
        for row in range(12):
            echo.delay(row)
    undone = [query for query in queries if "ROLLBACK TO" in query["sql"]]
    assert (inserts(queries), undone, len(sent(app))) == (12, [], 12)


def stop():
    kind_controls.change("celery:echo", operator(), reason="test", accepting=False)


@pytest.mark.parametrize(
    ("earlier", "valid_for", "is_noticed"),
    [(9, PATIENCE, True), (10, PATIENCE, False), (10, 0, True)],
)
def test_an_operators_stop_reaches_a_loop(echo, monkeypatch, earlier, valid_for, is_noticed):
    monkeypatch.setattr(admitting, "VALID_FOR", valid_for)
    with transaction.atomic():
        for row in range(earlier):
            echo.delay_on_commit(row)
        stop()
        with pytest.raises(NotAccepting) if is_noticed else nullcontext():
            echo.delay_on_commit("late")
    assert stored() == [*range(earlier), *([] if is_noticed else ["late"])]
    with transaction.atomic(), pytest.raises(NotAccepting):
        echo.delay_on_commit("in the next transaction")


def test_a_stop_reaches_a_loop_of_delay_at_once(app, echo):
    with transaction.atomic():
        loop(echo.delay)
        stop()
        with pytest.raises(NotAccepting):
            echo.delay("late")
    assert sent(app) == stored() == ROWS


def test_an_admission_is_for_one_task(app, echo):
    echo.delay("known")
    stop()
    with transaction.atomic():
        loop(declare(app, "other", base=DjangoTask).delay_on_commit)
        with pytest.raises(NotAccepting):
            echo.delay_on_commit("late")


@pytest.mark.parametrize(
    ("argument", "options", "error"),
    [(object(), {}, EncodeError), (1, {"eta": "no time"}, ValueError)],
    ids=["in Celery", "in the INSERT"],
)
def test_the_error_of_one_call_is_raised_at_its_hook(app, echo, argument, options, error):
    with pytest.raises(error), transaction.atomic():
        Group.objects.create(name="kept")
        loop(echo.delay_on_commit)
        echo.apply_async_on_commit([argument], **options)
        echo.delay_on_commit("behind")
    assert Group.objects.filter(name="kept").exists()
    assert (sent(app), stored()) == (ROWS, [*ROWS, "behind"])


@pytest.mark.parametrize("has_receiver", [False, True])
def test_a_failed_insert_prevents_the_commit(app, echo, has_receiver):
    def look(**_):
        if has_receiver:  # so the INSERT fails here, where Celery hides errors
            Operation.objects.exists()

    with receiving("after_task_publish", look), pytest.raises(IntegrityError), transaction.atomic():
        sql("ALTER TABLE operations_operation ADD CHECK (payload #>> '{args,0}' <> '12')")
        loop(echo.delay_on_commit)
    assert (sent(app), stored(), connection.execute_wrappers) == ([], [], [])


def test_a_soft_time_limit_that_a_receiver_hides_loses_no_call(app, echo):
    def look(body, **_):
        if body[0][0] == 12:
            with mock.patch.object(inserting, "insert", side_effect=SoftTimeLimitExceeded):
                Operation.objects.exists()

    with receiving("after_task_publish", look), pytest.raises(SoftTimeLimitExceeded):
        loop(echo.delay_on_commit)
    assert (sent(app), stored()) == ([], [])


@pytest.mark.parametrize("is_guarded", [True, False])
def test_a_receiver_finds_its_call(echo, monkeypatch, is_guarded):
    if not is_guarded:
        monkeypatch.setattr(HeldCalls, "_release_first", lambda _, run, *query: run(*query))
    found = []

    def look(headers, **_):
        found.append(Operation.objects.filter(payload__celery__id=headers["id"]).exists())

    with receiving("after_task_publish", look):
        loop(echo.delay_on_commit)
    assert found == [is_guarded] * len(ROWS)


def test_a_receiver_without_queries_leaves_the_calls_together(echo):
    with (
        receiving("after_task_publish", lambda **_: None),
        CaptureQueriesContext(connection) as queries,
    ):
        loop(echo.delay_on_commit)
    assert (inserts(queries), stored()) == (1, ROWS)


def test_a_list_that_an_earlier_hook_fills_is_sent_whole(app, echo):
    ids = []
    with transaction.atomic():
        transaction.on_commit(lambda: ids.append(1))
        loop(echo.delay_on_commit, [*ROWS, ids, *ROWS])
    assert sent(app) == [*ROWS, [1], *ROWS]
    assert Operation.objects.count() == 2 * len(ROWS) + 1


@pytest.mark.parametrize("error", [PreconditionFailed("too large", (60, 40)), MessageNacked()])
def test_a_refused_message_delays_no_neighbour(app, call, error):
    publish = Producer.publish

    def refuse(producer, body, **options):
        if "huge" in str(body):
            raise error
        return publish(producer, body, **options)

    with mock.patch.object(Producer, "publish", refuse):
        loop(call, [*ROWS, "huge", *ROWS])
    assert (sent(app), unsent()) == (ROWS * 2, ["huge"])


def test_a_broken_queue_in_redis_neither_delays_nor_repeats_the_others(app, call, broker):
    call("declares it", queue="broken")
    with broker.client() as client:
        client.set("broken", "not a list")
    loop(lambda row: call(row, queue="broken" if row % 8 == 3 else "celery"))
    assert sent(app) == [row for row in ROWS if row % 8 != 3]
    assert sorted(unsent()) == [3, 11, 19]


def test_no_member_of_a_group_passes_one_that_its_queue_has_refused(app, echo):
    publish = Producer.publish

    def refuse(producer, body, **options):
        if "full" in str(body):
            raise MessageNacked
        return publish(producer, body, **options)

    with mock.patch.object(Producer, "publish", refuse), transaction.atomic():
        group(echo.s(1), echo.s("full"), echo.s(3)).delay()
        echo.delay(4)
    assert (sent(app), set(unsent())) == ([1, 4], {"full", 3})


def test_a_connection_that_breaks_during_a_batch_delays_no_call(app, redis_proxy, call):
    app.conf.task_send_sent_event = True
    redis_proxy.reset_before(b"LPUSH")
    loop(call)
    messages = take(app)
    assert ([each.payload[0][0] for each in messages], unsent()) == (ROWS, [])
    assert {Ticket.read(each.headers).is_resent for each in messages} == {
        hasattr(Producer, "batch")
    }
    assert b"".join(redis_proxy.requests).count(b"\r\nPUBLISH\r\n") == len(ROWS)


def test_a_loop_leaves_its_calls_to_the_dispatcher_while_the_broker_is_down(redis_proxy, call):
    redis_proxy.close()
    loop(call)
    assert sorted(unsent()) == ROWS


def test_a_soft_time_limit_during_a_batch_reaches_the_caller(echo):
    echo.delay("connects")
    limit = mock.patch("redis.connection.Connection.send_packed_command")
    with limit as send, pytest.raises(SoftTimeLimitExceeded):
        send.side_effect = [SoftTimeLimitExceeded]
        loop(echo.delay)
    assert sorted(unsent()) == ROWS


def test_the_result_backend_is_asked_once_whether_it_is_up(app, echo, broker):
    app.conf.result_backend = broker.url
    with mock.patch.object(app.backend.client, "ping") as ping, transaction.atomic():
        results = [echo.delay(row) for row in ROWS]
    assert (ping.call_count, len(app.backend.result_consumer.subscribed_to)) == (1, len(results))


def test_a_very_long_loop_gets_the_time_to_publish(echo, monkeypatch):
    monkeypatch.setattr(after_commit, "_EACH", conf.SEKALI_LOST_MESSAGE_AGE)
    loop(echo.delay_on_commit)
    usual = timezone.now() + timedelta(seconds=conf.SEKALI_LOST_MESSAGE_AGE)
    assert Operation.objects.filter(due_at__gt=usual).count() == len(ROWS)


@pytest.mark.parametrize(
    ("module", "name", "is_committed"),
    [(inserting, "insert", False), (after_commit, "_note_published", True)],
    ids=["of rows", "of messages"],
)
def test_a_kill_between_two_batches(app, echo, monkeypatch, module, name, is_committed):
    monkeypatch.setattr(groups, "MOST_CALLS", 12)
    monkeypatch.setattr(after_commit, "BATCH", 12)
    monkeypatch.setattr(dispatching, "_memory", dispatching._Memory())
    original = getattr(module, name)

    def die_after(*args, **options):
        original(*args, **options)
        os.kill(os.getpid(), signal.SIGKILL)

    def run():
        setattr(module, name, die_after)
        loop(echo.delay_on_commit)

    declaration.kind_of(echo)  # as a dispatcher does at its start; only the fork makes calls
    connection.close()
    child = multiprocessing.get_context("fork").Process(target=run)
    child.start()
    child.join(PATIENCE)
    assert child.exitcode == -signal.SIGKILL
    early = sent(app)
    assert bool(early) == is_committed
    assert early == ROWS[: len(early)] != ROWS
    make_overdue()
    resend()
    assert sorted(sent(app)) == stored() == (ROWS if is_committed else [])


def test_a_rollback_reads_an_earlier_call_as_django_reads_a_hook(call):
    def bytecodes(package):
        count = 0

        def trace(frame, event, _):
            nonlocal count
            frame.f_trace_opcodes = True
            is_counted = frame.f_globals.get("__name__", "").startswith(package)
            count += is_counted and event == "opcode"
            return trace

        earlier = sys.gettrace()
        with suppress(KeyError), transaction.atomic():
            sys.settrace(trace)
            raise KeyError
        sys.settrace(earlier)
        return count

    def growth(add, package=("django.", "operations.", "locks.")):
        with rolled_back():
            add(0)
            bytecodes(package)
            before = bytecodes(package)
            for row in ROWS:
                add(row)
            return bytecodes(package) - before

    usual = growth(lambda _: transaction.on_commit(print), "django.")
    assert usual > 0
    assert growth(call) <= 1.5 * usual


def test_a_loop_in_the_handler_of_an_operation(app, call):
    @operation("fans_out")
    def job() -> None:
        for row in ROWS:
            call(row)

    executor.execute((handle := job.enqueue()).id, "fans_out", process="test/1")
    assert (Operation.objects.get(pk=handle.id).state, sent(app)) == ("done", ROWS)


def test_a_loop_behind_pgbouncer(app, call, pooler):
    with connected_with(HOST="127.0.0.1", PORT=pooler(1).port, OPTIONS={}):
        loop(call)
    assert sent(app) == stored() == ROWS


class Schema:
    def scope(self):
        return connection.schema_name


@pytest.mark.parametrize("is_set_once", [False, True])
def test_a_loop_over_tenants(app, call, settings, is_set_once):
    settings.SEKALI_MIDDLEWARE = [f"{__name__}.Schema"]
    settings.TENANT_LIMIT_SET_CALLS = is_set_once
    tenants = TenantWrapper(copy.deepcopy(connection.settings_dict))

    def call_as_tenant(row):
        tenants.set_schema(f"tenant_{row % 3}")
        call(row)
        tenants.set_schema_to_public()

    with as_default(tenants):
        try:
            loop(call_as_tenant)
        finally:
            tenants.close()
    scopes = Operation.objects.order_by("seq").values_list("scope", flat=True)
    assert (sent(app), list(scopes)) == (ROWS, [f"tenant_{row % 3}" for row in ROWS])


@pytest.mark.release
def test_a_full_queue_in_rabbitmq_delays_no_other(app, call, rabbit_server):
    # New names, since kombu remembers the queues that earlier tests have declared.
    full, other = names = [uuid.uuid4().hex for _ in range(2)]
    limit = {"x-max-length": 2, "x-overflow": "reject-publish"}
    app.conf.task_queues = [Queue(full, queue_arguments=limit), Queue(other)]
    app.conf.broker_url = rabbit_server.url
    app.conf.broker_transport_options = {"confirm_publish": True}
    loop(lambda row: call(row, queue=names[row % 2]))
    found = [[json.loads(each.body)[0][0] for each in take(app, name)] for name in (full, other)]
    assert (found, sorted(unsent())) == ([[0, 2], ROWS[1::2]], ROWS[4::2])
