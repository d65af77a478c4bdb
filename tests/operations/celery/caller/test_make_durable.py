"""What ``make_durable()`` stores and publishes. No worker runs here."""

import base64
import math
import pickle
import sys
from datetime import timedelta
from unittest import mock

import pytest
from celery import Celery, chord, group, signals
from celery.worker import state as worker_state
from django.contrib.auth.models import Group
from django.core.management import load_command_class
from django.db import IntegrityError, connection, transaction
from django.db.models.functions import Now
from kombu import Exchange, Producer, Queue
from kombu.common import Broadcast

from operations import DatabaseUnavailable, KeyReused, testing
from operations.calling.broker import lost_messages
from operations.calling.broker.errors import BrokerUnavailable
from operations.celery import make_durable
from operations.celery.caller import left_out
from operations.celery.calls import own_connection, publishing, receipts
from operations.celery.calls.message import Message
from operations.celery.dispatcher import dispatching
from operations.celery.main import consuming, verdicts
from operations.celery.tasks import durability
from operations.definitions import registry
from operations.formats.task_ids import task_id_of
from operations.models import Operation
from operations.store.controls import kind_controls
from tests.lab import durable as celery_tasks
from tests.lab.accepting import operator
from tests.lab.durable.echo_app import app, declare, echo, make_overdue, resend, take
from tests.lab.waiting import PATIENCE
from tests.operations.admin.call_pages import confirmation

__all__ = ["app", "echo"]

pytestmark = pytest.mark.slow


@pytest.mark.quick
def test_a_call_is_published_to_its_own_queue_after_the_commit(app, echo):
    with transaction.atomic():
        echo.delay("rolled back")
        transaction.set_rollback(True)
    with transaction.atomic():
        result = echo.apply_async([1], queue="urgent", time_limit=5)
        assert take(app, "urgent") == []
    (message,) = take(app, "urgent")
    assert (message.payload[0], message.headers["timelimit"]) == ([1], [5, None])
    assert message.headers["sekali"]["id"] == str(Operation.objects.get(pk=result.id).pk)
    assert take(app) == []


@pytest.mark.parametrize("url", ["redis://broker.invalid/0", "amqps://u:p@broker.invalid/shop"])
def test_a_group_is_stored_if_the_url_of_the_broker_has_no_port(app, echo, url):
    """Its producer has a copy of the connection, in which kombu has filled in the defaults."""
    app.conf.broker_url = url
    with transaction.atomic():
        group(echo.s(1), echo.s(2)).delay()
        assert Operation.objects.count() == 2
        transaction.set_rollback(True)


def test_a_group_is_stored_if_the_url_of_the_broker_has_no_host(app, echo, broker):
    app.conf.broker_url = broker.url.replace("127.0.0.1", "")
    with transaction.atomic():
        group(echo.s(1), echo.s(2)).delay()
        assert Operation.objects.count() == 2
        transaction.set_rollback(True)


@pytest.mark.quick
def test_a_plain_call_is_published_although_its_transaction_rolls_back(app):
    """The negative control."""
    with transaction.atomic():
        declare(app, sekali=False).delay()
        transaction.set_rollback(True)
    assert len(take(app)) == 1


def test_a_call_in_a_broken_transaction_does_not_hide_its_error(app, echo):
    def view():
        try:
            for _ in range(2):
                Group.objects.create(name="twice")
        finally:
            echo.delay()

    with pytest.raises(IntegrityError), transaction.atomic():
        view()
    assert take(app) == []


def test_the_configuration_is_not_read_too_early():
    app = Celery(set_as_current=False, fixups=[])
    make_durable(app)
    assert not app.configured


def test_the_body_of_a_chord_joins_no_other_call(app, echo, broker):
    app.conf.result_backend = broker.url
    index = declare(app, name="index", sekali={"unique": "all"})
    index.apply_async(countdown=3600)
    result = chord([echo.s(1), echo.s(2)], index.si("body")).delay()
    testing.drain()
    assert result.get(timeout=5) == ["body"]


def test_a_discarded_result_leaves_no_subscription(app, echo, broker):
    """Celery ends it when the result is freed, which in a transaction is before it has begun."""
    app.conf.result_backend = broker.url
    with transaction.atomic():
        echo.delay()
        kept = echo.delay()
    assert app.backend.result_consumer.subscribed_to == {app.backend.get_key_for_task(kept.id)}


def test_a_spawned_childs_copy_is_durable_too(app):
    copy = pickle.loads(pickle.dumps(Celery.__reduce_keys__(app)))  # noqa: S301
    assert Celery(**copy, set_as_current=False) in durability.applications


@pytest.mark.parametrize("arguments", [{"only": "billing.*"}, {"exclude": [1]}, {"exclude": None}])
def test_wrong_patterns_are_refused(arguments):
    with pytest.raises(TypeError, match="list of patterns"):
        make_durable(Celery(set_as_current=False, fixups=[]), **arguments)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("arguments", "stored"),
    [
        ({}, {"billing.charge", "billing.heartbeat", "mail", "celery.starmap"}),
        ({"only": ["billing.*"], "exclude": ["*.heartbeat"]}, {"billing.charge"}),
        ({"only": []}, set()),
    ],
)
def test_only_and_exclude(app, arguments, stored):
    make_durable(app, **arguments)
    tasks = [declare(app, name) for name in ("billing.charge", "billing.heartbeat", "mail")]
    for task in (*tasks, declare(app, "own", sekali=False)):
        task.delay()
    tasks[-1].starmap([[1]]).delay()
    app.send_task("of.another.project")
    assert {row.kind.removeprefix("celery:") for row in Operation.objects.all()} == stored
    assert len(take(app)) == 6


def test_a_waiting_call_of_a_deselected_task_runs_and_hands_its_retry_to_celery(app):
    polls = celery_tasks.declare(app, lambda self: self.retry(), name="polls", bind=True)
    polls.delay()
    take(app)
    make_durable(app, only=[])
    testing.drain()
    assert Operation.objects.get().state == "done"
    assert [(each.headers["retries"], "sekali" in each.headers) for each in take(app)] == [
        (1, False)
    ]


def test_a_task_that_was_never_imported_is_found(app, tmp_path, monkeypatch):
    (tmp_path / "late_tasks.py").write_text("@APP.task(name='late', shared=False)\ndef f(): pass")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("builtins.APP", app, raising=False)
    app.conf.imports = ["late_tasks"]
    app.send_task("late")
    del sys.modules["late_tasks"]
    assert Operation.objects.get().kind == "celery:late"


def test_a_broadcast_is_left_to_celery(app, echo):
    topic = Exchange("events", "topic")
    queues = [Queue("a", topic, "mail.#"), Queue("b", topic, "*.urgent")]
    app.conf.task_queues = [Broadcast("everyone"), Queue("celery"), *queues]
    app.amqp.queues.add(Broadcast("all", exchange=topic, routing_key="cache.flush"))
    echo.apply_async(queue="everyone")
    echo.apply_async(queue="all")
    echo.apply_async(exchange="events", routing_key="mail.urgent")
    assert not Operation.objects.exists()
    echo.apply_async(exchange="events", routing_key="mail.slow")
    assert Operation.objects.get().payload["celery"]["sekali"]["queue"] == "a"


def test_a_route_to_an_exchange_is_durable(app, echo):
    app.conf.task_queues = [Queue("celery"), Queue("videos", Exchange("media", "topic"), "video.#")]
    app.conf.task_routes = {"echo": {"exchange": "media", "routing_key": "video.cut"}}
    echo.delay()
    assert Operation.objects.get().payload["celery"]["sekali"]["queue"] == "videos"


def test_tests_without_a_store_send_as_before(durable_app):
    """This test has no access to the database."""
    echo = declare(durable_app)
    assert "no access" in left_out.why_without_store(durable_app)
    echo.delay()
    with mock.patch.object(connection, "vendor", "sqlite"):
        echo.delay()
    with pytest.raises(ValueError, match="cannot have a key"):
        echo.apply_async(key="k")
    assert ["sekali" in each.headers for each in take(durable_app)] == [False, False]


@pytest.mark.quick
@pytest.mark.parametrize("conf", [{"task_always_eager": True}, {"broker_url": "memory://"}])
def test_eager_mode_and_memory_are_left_to_celery(app, echo, conf):
    app.conf.update(conf)
    echo.delay()
    assert not Operation.objects.exists()


@pytest.mark.quick
def test_a_key_gives_the_earlier_result(app, echo):
    first = echo.apply_async([1], task_id="first", key="k")
    assert app.send_task("echo", [1], key="k").id == first.id == "first"
    with pytest.raises(KeyReused):
        echo.apply_async([2], key="k")
    assert len(take(app)) == 1


def test_signals_and_the_sent_event_see_the_call_once(app, echo):
    app.conf.task_send_sent_event, seen = True, []

    def note(signal, **_):
        seen.append(signal.name)

    with mock.patch.object(Producer, "publish") as send:
        for signal in (signals.before_task_publish, signals.after_task_publish):
            signal.connect(note, sender="echo")
        with transaction.atomic():
            echo.delay()
            assert not send.called
        echo.delay()
    assert seen == ["before_task_publish", "after_task_publish"] * 2
    assert [call.kwargs["routing_key"] for call in send.mock_calls] == ["celery", "task.sent"] * 2


def test_a_group_needs_only_one_producer(app, echo):
    app.conf.update(broker_pool_limit=1, broker_pool_acquire_timeout=5)
    group(echo.s(1), echo.s(2)).delay()
    assert len(take(app)) == 2


@pytest.mark.parametrize("protocol", [1, 2])
@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_a_delay_waits_in_the_row_and_then_gives_the_same_message(app, protocol, serializer):
    app.conf.update(task_protocol=protocol, accept_content=["json", "pickle"])
    echo = declare(app, serializer=serializer)
    args = [{"zz": 1, "a": [{"y": 1.5, "x": None}]}, "\0", math.inf]
    options = {"link": echo.s("\0"), "priority": 3, "headers": {"own": b"\xff"}, "task_id": "same"}
    echo.apply_async(args, {"bb": 1, "a": 2}, **options)
    (first,) = take(app)
    echo.apply_async(args, {"bb": 1, "a": 2}, countdown=600, **options)
    dispatching.step()
    assert take(app) == []
    Operation.objects.filter(asleep=True).update(not_before=Now(), due_at=Now(), asleep=False)
    with mock.patch("pickle.load", side_effect=AssertionError("only a worker may unpickle")):
        dispatching.step()
    (second,) = take(app)
    first.accept = second.accept = {first.content_type}
    assert second.decode() == first.decode()
    assert repr(second.decode()[:2]) == repr(first.decode()[:2])  # also the order of keys
    assert (second.headers["own"], second.properties["priority"]) == (b"\xff", 3)
    assert announced([second]) == [second]
    assert second.headers["eta"] is None  # or the worker would wait for it


@pytest.mark.parametrize("args", [(1,), [1]])
def test_the_repr_of_the_arguments_is_not_stored_but_comes_back(echo, args):
    echo.apply_async(args)
    payload = Operation.objects.get().payload
    assert "argsrepr" not in payload["celery"]
    assert Message.stored(echo, payload).headers["argsrepr"] == repr(args)


def test_a_pickled_call_shows_its_plain_argument(app):
    declare(app, serializer="pickle").delay("739146")
    row = Operation.objects.get()
    assert b"739146" in base64.b64decode(row.payload["args"])
    assert registry.get(row.kind).shown(row.payload)["args"] == ["739146"]


def test_neither_a_time_to_live_nor_a_native_delay_starts_again(app, echo):
    delayed = {"exchange": "celery_delayed_27", "routing_key": "0." * 27 + "1.mail"}
    echo.apply_async(expires=100)
    message = Message.stored(echo, Operation.objects.get().payload)
    message.options |= delayed | {"expiration": 5000}
    ticket = publishing.Ticket.read(take(app)[0].headers)
    publishing.publish(app, producer := mock.MagicMock(), message, ticket)
    published = producer.publish.call_args.kwargs
    assert published["routing_key"] == "0." * 28 + "mail"
    assert published["expiration"] < 100
    assert Operation.objects.get().expires_at


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_run_again_in_the_admin_publishes_a_call_that_workers_accept(app, admin_client, serializer):
    app.conf.accept_content = ["json", "pickle"]
    echo = declare(app, serializer=serializer)
    old = echo.apply_async([1], queue="urgent", task_id="old", countdown=600, expires=900)
    old.revoke()
    Operation.objects.update(run_after=Now(), expires_at=Now())  # both times have passed
    submit = confirmation(admin_client, "run_again", Operation.objects.get().pk)
    assert "has revoked it" in submit()
    assert "Enqueued 1 new" in submit(force="on")
    dispatching.step()
    (message,) = take(app, "urgent")
    message.accept = {message.content_type}
    new = task_id_of(Operation.objects.get(state="pending").pk)
    assert list(message.decode()[0]) == [1]
    assert announced([message]) == [message]
    names = ("id", "root_id", "eta", "expires")
    assert [message.headers[name] for name in names] == [new, new, None, None]
    assert "expiration" not in message.properties


@pytest.mark.quick
def test_a_lost_message_is_sent_again_with_a_growing_delay(app, echo):
    echo.delay()
    take(app)
    assert resend() == 0  # it is not old yet
    make_overdue()
    assert resend() == len(take(app)) == 1
    row = Operation.objects.get()
    assert row.due_at - row.sent_at == timedelta(seconds=22)


def test_in_a_shared_queue_a_message_is_lost_only_once_it_is_overtaken(app, echo, settings):
    settings.SEKALI_LOST_MESSAGE_INTERVAL = 0
    echo.apply_async(["lost"], priority=5)
    take(app)
    make_overdue()
    echo.apply_async(priority=0)
    echo.apply_async(["later"], priority=5)
    tickets = {each.properties["priority"]: each for each in take(app)}
    app.send_task("of.another.project")
    for priority, resent in (0, 0), (5, 1):
        assert resend() == 0
        receipts.note(publishing.Ticket.read(tickets[priority].headers))
        receipts.write(app)
        assert resend() == 0  # the worker may have prefetched both a moment ago
        assert resend() == resent


def test_a_queue_with_a_prefix_does_not_look_empty(app, echo):
    app.conf.broker_transport_options = {"global_keyprefix": "shop:"}
    echo.delay()
    make_overdue()
    assert resend() == 0
    assert len(take(app)) == resend() == 1


def test_a_timer_alone_would_repeat_a_message_that_is_still_queued(app, echo):
    """The negative control."""
    echo.delay()
    make_overdue()
    assert resend() == 0
    with mock.patch.object(lost_messages, "is_lost", lambda *, is_overdue, **_: is_overdue):
        resend()
    assert len(take(app)) == 2


def announced(messages):
    """Those that a worker passes to Celery, which sends ``task_received``."""
    strategy = mock.Mock()
    for message in messages:
        receive = consuming._judging(mock.Mock(), strategy, consumer=None)
        receive(message, None, mock.Mock(), mock.Mock(), [])
    return [call.args[0] for call in strategy.mock_calls]


@pytest.mark.parametrize("is_old", [True, False])
def test_a_message_without_a_row_runs_unless_it_is_old_which_is_logged(
    app, echo, caplog, monkeypatch, is_old
):
    monkeypatch.setattr(own_connection, "BRIEF", PATIENCE)  # without a response, any message runs
    echo.delay(1)
    (message,) = take(app)
    Operation.objects.all().delete()
    message.delivery_info["redelivered"] = True
    if is_old:
        message.headers["sekali"]["sent"] = "1.0"
    assert verdicts.judge(echo, message).name == ("DROP" if is_old else "RUN")
    assert ("old_message_dropped" in caplog.text) is is_old


def test_only_the_dispatchers_message_starts_a_later_attempt(app):
    """After ``Reject`` or a lost worker, the broker may also deliver the first one again."""
    polls = celery_tasks.declare(app, lambda self: self.retry(countdown=0), name="polls", bind=True)
    polls.delay()
    (first,) = take(app)
    first.delivery_info["redelivered"] = True
    assert announced([first]) == [first]
    testing.drain(once=True)
    dispatching.step()
    (second,) = take(app)
    assert announced([first, second]) == [second]
    del first.headers["sekali"]  # the negative control
    assert announced([first, second]) == [first, second]


def test_a_request_that_the_worker_has_discarded_is_no_reason_to_drop_its_message(app, echo):
    """When it reconnects, Celery 5.6 discards what it has prefetched, but keeps it by its id."""
    result = echo.delay()
    (message,) = take(app)
    request = mock.Mock(ticket=publishing.Ticket.read(message.headers))
    with mock.patch.dict(worker_state.requests, {result.id: request}):
        assert announced([message]) == [message]
        with mock.patch.object(worker_state, "reserved_requests", {request}):
            assert announced([message]) == []


@pytest.mark.parametrize("options", [{"rate": "1/h"}, {}], ids=["rate", "operator"])
def test_a_new_call_does_not_pass_the_backlog_of_a_limit(app, options):
    limited = declare(app, sekali=options)
    waiting = limited.delay()
    assert len(take(app)) == 1
    if not options:
        kind_controls.change("celery:echo", operator(), "a test", max_running=1)
    Operation.objects.update(sent_at=None, due_at=Now())  # as after a claim that found no room
    limited.delay()
    dispatching.step()
    assert [each.headers["id"] for each in take(app)] == [waiting.id]


@pytest.mark.quick
def test_while_the_broker_is_down_a_call_is_stored_and_nothing_waits_for_it(app, echo, broker):
    app.conf.result_backend = broker.url
    echo.delay(0)
    broker.kill()
    with mock.patch(
        "kombu.utils.functional.sleep", side_effect=AssertionError("it waits")
    ) as sleep:
        results = [echo.delay(number) for number in (1, 2)]
        with pytest.raises(BrokerUnavailable):
            dispatching.step()
    assert not sleep.called
    assert Operation.objects.filter(sent_at=None).count() == 2
    broker.start()
    broker.flush()
    publishing.breaker_of(app).succeeded()
    dispatching.step()
    assert [each.headers["id"] for each in take(app)] == [each.id for each in results]


@pytest.mark.new_database
def test_while_the_database_is_down_only_a_task_that_is_not_durable_is_sent(app, echo, postgres):
    echo.delay()
    inherited = take(app)[0].headers["sekali"]
    postgres.kill()
    with pytest.raises(DatabaseUnavailable):
        echo.delay()
    declare(app, "alert", sekali=False).apply_async(headers={"sekali": inherited})  # as a retry
    assert [(each.headers["task"], "sekali" in each.headers) for each in take(app)] == [
        ("alert", False)
    ]


def test_a_callback_that_is_left_to_celery_is_published_again_after_an_error(app, echo):
    """Celery repeats the publishing of a callback, since the task before it has already run."""
    refusals, publish = [ConnectionResetError()], Producer.publish

    def refuse_once(producer, *args, **options):
        if refusals:
            raise refusals.pop()
        return publish(producer, *args, **options)

    app.conf.task_queues = [Queue("celery"), Broadcast("everybody")]
    with mock.patch.object(Producer, "publish", autospec=True, side_effect=refuse_once) as tries:
        app.amqp._retry_publish(echo.apply_async, queue="everybody")
    assert (tries.call_count, Operation.objects.count()) == (2, 0)


def test_before_the_migrations_a_call_does_not_break_its_transaction(app, echo, monkeypatch):
    monkeypatch.setattr(left_out, "_migrated", set())
    with transaction.atomic():
        connection.cursor().execute("ALTER TABLE operations_operation RENAME TO not_yet")
        echo.delay()
        assert Group.objects.create(name="the transaction goes on")
        assert len(take(app)) == 1
        transaction.set_rollback(True)


def test_drain_publishes_nothing(app, echo):
    with transaction.atomic():
        (echo.s(1) | echo.s()).delay()
        testing.drain()
        assert (Operation.objects.filter(state="done").count(), take(app)) == (2, [])
        transaction.set_rollback(True)


def test_describe_runs_the_checks_once(broker, capsys):
    with Celery("shop", set_as_current=False) as app:
        make_durable(app)
        declare(app)
        with mock.patch("django.core.checks.run_checks", return_value=[]) as run_checks:
            command = load_command_class("operations", "sekali")
            command.run_from_argv(["manage.py", "sekali", "tasks", "describe"])
    assert run_checks.call_count == 1
    assert "echo: durable, queue celery" in capsys.readouterr().out
