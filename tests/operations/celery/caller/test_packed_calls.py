"""A long loop packs its calls, and nobody can tell. Here a page has 5 calls instead of 200."""

import json
import random
import uuid
from collections import Counter
from datetime import timedelta
from unittest import mock

import pytest
from amqp.exceptions import MessageNacked
from celery import group
from django.db import connection, transaction
from django.test import TestCase
from django.utils import timezone
from kombu import Exchange, Producer, Queue

from locks import transaction_end
from operations.celery.caller import after_commit, groups, packing, uncommitted
from operations.celery.calls.publishing import Ticket
from operations.models import Operation
from tests.lab.durable.callers import app, echo, sent, stored
from tests.lab.durable.echo_app import declare, take
from tests.operations.celery.caller.call_loops import (
    ROWS,
    call,
    loop,
    receiving,
    redis_proxy,
    unsent,
)
from tests.operations.celery.caller.rollbacks import rolled_back, undone_by_hand, warnings_in

pytestmark = pytest.mark.slow

__all__ = ["app", "call", "echo", "redis_proxy"]


@pytest.fixture(autouse=True)
def pages(monkeypatch):
    """Counts the pages that are made."""
    monkeypatch.setattr(packing, "PAGE", 5)
    monkeypatch.setattr(groups, "MOST_CALLS", 12)
    monkeypatch.setattr(after_commit, "BATCH", 4)
    monkeypatch.setattr(after_commit, "AT_ONCE", 7)
    with mock.patch.object(packing.zlib, "compress", wraps=packing.zlib.compress) as compress:
        yield compress


def both_ways(monkeypatch, pages, observe):
    """Return what is observed with packed calls, and then with whole ones."""
    packed = observe()
    assert pages.called
    monkeypatch.setattr(packing, "PAGE", 1000)
    monkeypatch.setattr(after_commit, "AT_ONCE", 1000)
    return packed, observe()


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({}, marks=pytest.mark.quick),
        {"serializer": "pickle", "compression": "zlib", "priority": 3, "time_limit": 9},
        {"headers": {"tenant": uuid.UUID(int=7), "path": ("a", 1.5)}, "shadow": "other"},
        {"queue": Queue("new", Exchange("new", "topic"), "new.#"), "routing_key": "new.1"},
        {"headers": {"text": type("Unpicklable", (str,), {})("value")}},
    ],
    ids=["plain", "options", "headers", "undeclared queue", "no pickle"],
)
def test_messages_events_and_signals_are_the_same(app, call, monkeypatch, pages, options):
    app.conf.task_send_sent_event = True
    publish = Producer.publish

    def observe():
        seen = []

        def record(producer, body, **given):
            if "correlation_id" in given:
                ticket = given["headers"]["sekali"] | {"id": None, "sent": None}
                headers = given["headers"] | {
                    "sekali": ticket,
                    "eta": None,
                }  # it depends on the clock
                seen.append((body, given | {"headers": headers}))
            else:
                seen.append((body["type"], body["uuid"], given["exchange"]))
            return publish(producer, body, **given)

        with (
            mock.patch.object(Producer, "publish", record),
            receiving("before_task_publish", lambda headers, **_: seen.append(headers["id"])),
            receiving("after_task_publish", lambda headers, **_: seen.append(headers["id"])),
        ):
            loop(lambda row: call(uuid.UUID(int=row), task_id=f"call {row}", **options))
        return seen

    for _ in range(2):  # kombu declares a queue only once
        call("first", **options)
    packed, whole = both_ways(monkeypatch, pages, observe)
    assert packed == whole
    assert len(packed) == 4 * len(ROWS)


def test_the_batches_are_the_same(call, monkeypatch, pages):
    def observe():
        with mock.patch.object(after_commit, "_publish_batch", return_value=True) as batch:
            loop(lambda row: call(row, queue="rare" if row % 9 == 2 else "celery"))
        return [[each.message.body for each in args[2]] for args, _ in batch.call_args_list]

    packed, whole = both_ways(monkeypatch, pages, observe)
    assert packed == whole
    assert bool(packed) == hasattr(Producer, "batch")


@pytest.mark.in_ci("0", "1")
@pytest.mark.parametrize("seed", range(6))
def test_any_mix_of_calls_hooks_and_savepoints(app, echo, caplog, pages, seed):
    """The model is a list, from which each rollback removes what Django and Sekali promise."""
    choose, rows, seen = random.Random(seed), iter(range(10_000)), []
    counts = []

    def block(depth, length):
        steps = []
        for _ in range(length):
            row, chance = next(rows), choose.random()
            if chance < 0.15 and depth < 3:
                steps += savepoint(depth + 1)
            elif chance < 0.18:
                transaction.on_commit(lambda row=row: seen.extend([*sent(app), row]))
                steps.append(("hook", row))
            elif chance < 0.21:
                transaction_end.on_commit(connection, lambda: None)
            else:
                way = "delay" if chance < 0.9 else "delay_on_commit"
                getattr(echo, way)(row)
                steps.append((way, row))
        return steps

    def savepoint(depth):
        manager = choose.choice([transaction.atomic, rolled_back, undone_by_hand])
        with manager():
            steps = block(depth, choose.randrange(12))
        if manager is transaction.atomic:
            return steps
        counts.append(sum(way == "delay" for way, _ in steps))
        return [step for step in steps if step[0] != "delay" and manager is undone_by_hand]

    with transaction.atomic():
        expected = block(0, 30)
    assert [*seen, *sent(app)] == [row for _, row in expected]
    assert sorted(stored()) == [row for way, row in expected if way != "hook"]
    assert [count for *_, count in warnings_in(caplog)] == [count for count in counts if count]
    assert pages.called


def test_a_rollback_counts_packed_calls(app, caplog, pages):
    task = declare(app)
    with rolled_back():
        ids = [task.delay(row).id for row in ROWS]
    assert (warnings_in(caplog), pages.called) == ([("echo", ids[0], len(ROWS))], True)


def test_a_savepoint_for_each_row_does_not_keep_calls_apart(app, echo):
    with transaction.atomic():
        for row in ROWS:
            loop(echo.delay, [row])
        assert len(transaction_end.last_callback(connection).pages) == len(ROWS) // 5
    assert sent(app) == ROWS


def test_a_block_that_began_before_sekalis_set_up(app, echo, caplog):
    with transaction.atomic(), rolled_back():
        connection.sekali_transaction = None
        loop(echo.delay)
    assert (sent(app), warnings_in(caplog)[0][2]) == ([], len(ROWS))


@pytest.mark.parametrize("is_guarded", [True, False])
def test_a_call_keeps_its_event_while_a_receiver_makes_many(app, echo, monkeypatch, is_guarded):
    if not is_guarded:
        monkeypatch.setattr(uncommitted.Outbox, "can_be_packed", lambda _: True)
    app.conf.task_send_sent_event = True

    def fan_out(body, **_):
        if body[0] == ("outer",):
            loop(echo.delay)

    with receiving("after_task_publish", fan_out), mock.patch.object(Producer, "publish") as send:
        loop(echo.delay, ["outer"])
    is_message = Counter("correlation_id" in options for _, options in send.call_args_list)
    assert (is_message[True], is_message[False]) == (len(ROWS) + 1, len(ROWS) + is_guarded)


def test_only_results_that_are_kept_get_a_subscription(app, echo, broker):
    app.conf.result_backend = broker.url
    with mock.patch.object(app.backend.client, "ping") as ping, transaction.atomic():
        results = [echo.delay(row) for row in ROWS]
        del results[3:]
        echo.delay("dropped at once")
    assert (ping.call_count, len(app.backend.result_consumer.subscribed_to)) == (1, 3)


def test_a_reply_queue_is_declared_for_every_call(app, call):
    app.conf.result_backend = "rpc://"
    with mock.patch.object(type(app.backend), "on_task_call") as declare_queue:
        loop(call)
    assert (declare_queue.call_count, sent(app)) == (len(ROWS), ROWS)


def test_get_finds_a_packed_call(app, echo, broker):
    app.conf.result_backend = broker.url
    with transaction.atomic(), pytest.raises(RuntimeError, match="inside the transaction"):
        first, *_ = (echo.delay(row) for row in ROWS)
        first.get(on_interval=pytest.fail)


@pytest.mark.parametrize("is_extended", [True, False])
def test_a_slow_loop_gets_the_time_to_publish(app, call, settings, monkeypatch, is_extended):
    settings.SEKALI_LOST_MESSAGE_AGE = 0
    monkeypatch.setattr(after_commit, "_EACH", 60 * is_extended)
    loop(call)
    later = Operation.objects.filter(due_at__gt=timezone.now() + timedelta(minutes=10))
    assert later.count() == len(ROWS) * is_extended
    assert {Ticket.read(each.headers).is_resent for each in take(app)} == {not is_extended}


def test_countdowns_are_left_to_the_dispatcher(app, call):
    loop(lambda row: call(row, countdown=60 * (row % 2)))
    assert (sent(app), sorted(unsent())) == (ROWS[::2], ROWS[1::2])


def test_all_are_left_to_the_dispatcher_while_the_broker_is_down(redis_proxy, call):
    redis_proxy.close()
    loop(call)
    assert sorted(unsent()) == ROWS


def test_no_packed_member_of_a_group_passes_one_that_is_refused(app, echo):
    publish = Producer.publish

    def refuse(producer, body, **options):
        if json.loads(body)[0] == [1]:
            raise MessageNacked
        return publish(producer, body, **options)

    with mock.patch.object(Producer, "publish", refuse), transaction.atomic():
        group([echo.s(row) for row in ROWS]).delay()
        echo.delay("other")
    assert (sent(app), sorted(unsent())) == ([0, "other"], ROWS[1:])


def test_hooks_that_were_copied_before_the_commit_publish_every_call(app, call, pages):
    """An attempt runs such a copy if the response to its COMMIT was lost."""
    with mock.patch.object(connection, "run_and_clear_commit_hooks"), transaction.atomic():
        loop(call)
        record = transaction_end.of(connection)
    record.resume()
    assert (sent(app), pages.called) == (ROWS, True)


def test_a_test_case_has_a_hook_for_each_call(durable_app, db):
    task = declare(durable_app)
    with TestCase.captureOnCommitCallbacks() as hooks:
        loop(task.delay)
    assert len(hooks) == len(ROWS)
