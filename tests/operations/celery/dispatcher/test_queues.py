"""Each queue is judged by itself, when it refuses a message and when it has lost one."""

import time
from datetime import timedelta
from unittest import mock

import pytest
from celery import Celery, group
from django.db import transaction
from django.db.models import F
from django.db.models.functions import Now
from kombu import Queue
from kombu.transport.redis import Transport

from operations import testing
from operations.celery import make_durable
from operations.celery.caller import after_commit
from operations.celery.calls import connections, publishing, receipts
from operations.celery.calls.publishing import Ticket
from operations.celery.dispatcher import dispatching, lost_calls
from operations.models import DeadLetter, Operation
from operations.operators.diagnostics.doctor.examination import examine
from operations.store.accepting import deployments
from operations.store.waiting import unknown_kinds
from tests.lab.brokers import rabbit_server
from tests.lab.closed_port import CLOSED_PORT
from tests.lab.durable.applications import closing
from tests.lab.durable.echo_app import (
    app,
    declare,
    echo,
    make_overdue,
    resend,
    take,
    tasks_in,
)
from tests.lab.nodes import add_node
from tests.lab.proxy import Proxy
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow

__all__ = ["app", "echo", "rabbit_server"]


def receive(app, message):
    receipts.note(publishing.Ticket.read(message.headers))
    receipts.write(app)


def ids(messages):
    return [each.headers["id"] for each in messages]


@pytest.mark.parametrize("columns", [{}, {"queue": None, "deployment": None}], ids=["new", "0.5"])
def test_a_lost_call_is_found_behind_the_backlog_of_another_queue(app, echo, columns):
    group(echo.s().set(queue="slow") for _ in range(250)).delay()
    lost = echo.delay()
    take(app)
    make_overdue()
    Operation.objects.filter(queue="celery").update(due_at=Now())
    Operation.objects.update(**columns)
    assert resend() + resend() == 1
    assert ids(take(app)) == [lost.id]


@pytest.mark.parametrize(("driver", "resent"), [("redis", 1), ("sqs", 0)])
def test_only_an_ordered_queue_shows_a_loss_by_overtaking(app, echo, driver, resent):
    echo.delay()
    make_overdue()
    echo.delay()
    receive(app, take(app)[1])
    app.send_task("of.another.project")
    with mock.patch.object(Transport, "driver_type", driver):
        assert resend() + resend() == resent


def test_what_was_sent_before_a_commit_overtakes_nothing(app, echo):
    echo.delay("sent during the transaction")
    receive(app, take(app)[0])
    Operation.objects.update(kind="celery:claimed")
    echo.delay()
    make_overdue()  # it was stored before the other one
    assert resend() + resend() == 0


@pytest.mark.parametrize("search_first", [True, False])
def test_a_long_transaction_gives_one_message_for_each_call(app, echo, monkeypatch, search_first):
    messages = []

    def search():
        messages.extend(take(app))
        resend()

    with transaction.atomic():
        if search_first:
            transaction.on_commit(search)
        results = [echo.delay()]
        transaction.on_commit(search)
        results += [echo.delay() for _ in range(3)]
        Operation.objects.update(due_at=Now())
        monkeypatch.setattr(
            after_commit, "time", mock.Mock(monotonic=lambda: time.monotonic() + 600)
        )
    assert ids(messages + take(app)) == [each.id for each in results]


@pytest.mark.parametrize("is_late", [False, True])
def test_a_message_that_its_caller_publishes_late_says_that_it_may_be_a_second_one(
    app, echo, monkeypatch, is_late
):
    clock = mock.Mock(**{"monotonic.return_value": time.monotonic() + 600 * is_late})
    with transaction.atomic():
        transaction.on_commit(lambda: monkeypatch.setattr(after_commit, "time", clock))
        echo.delay()
    assert [Ticket.read(each.headers).is_resent for each in take(app)] == [is_late]


@pytest.mark.parametrize("options", [{"DelaySeconds": 60}, {"headers": {"x-delay": 60_000}}])
def test_a_message_that_the_broker_delays_is_not_lost_meanwhile(app, echo, options):
    echo.apply_async(**options)
    take(app)
    make_overdue()
    assert resend() + resend() == 0
    Operation.objects.update(sent_at=Now() - timedelta(seconds=71), due_at=Now())
    assert resend() == 1


def test_a_call_without_a_route_takes_that_of_its_task(app, echo):
    app.conf.task_routes = {"echo": {"queue": "reports"}}
    echo.apply_async(queue="other")
    of_schedule = {"args": [], "kwargs": {}, "celery": {"task": "echo", "delivery_info": {}}}
    Operation.objects.update(payload=of_schedule, queue=None, sent_at=None, due_at=Now())
    dispatching.step()
    make_overdue()
    assert resend() == 0
    assert len(take(app, "reports")) == resend() == 1


@pytest.mark.parametrize(
    ("node", "task"),
    [
        ({}, "echo"),
        ({"queues": ["other"]}, "celery.accumulate"),
        ({"deployment": "theirs"}, "celery.accumulate"),
        ({"silent_for": 600}, "celery.accumulate"),
        ({"stopped": True}, "celery.accumulate"),
    ],
)
def test_a_call_is_sent_again_only_to_a_worker_that_claims_it(app, echo, node, task):
    """Any other would run it again. An autoscaler still finds a message."""
    add_node(**node)
    echo.delay()
    take(app)
    make_overdue()
    resend(has_worker=False)
    assert tasks_in(take(app)) == [task]


def test_doctor_says_what_to_exclude(app, echo):
    echo.delay()
    Operation.objects.update(unclaimed=3, not_before=Now() - timedelta(minutes=2))
    ((_, (finding,)),) = examine(["unclaimed calls"])
    assert "make_durable(app, exclude=['echo'])" in finding.action


def test_the_calls_of_a_wiped_broker_wait_for_their_first_worker(app, echo, broker):
    results = [echo.delay() for _ in range(3)]
    broker.flush()
    for _ in range(3):
        make_overdue()
        assert resend(has_worker=False) == 0
    (probe,) = take(app)
    assert receipts.note_probe(probe.headers)
    assert resend() == 3
    assert ids(take(app)) == [each.id for each in results]


@pytest.mark.parametrize("is_received", [False, True])
def test_a_receipt_shows_a_worker_that_reads_the_queue_under_another_name(app, echo, is_received):
    echo.apply_async(queue="forwarded")
    take(app, "forwarded")
    make_overdue()
    resend(has_worker=False)
    (probe,) = take(app, "forwarded")
    if is_received:
        receipts.note_probe(probe.headers)
        receipts.write(app)
    Operation.objects.update(due_at=Now())
    assert resend(has_worker=False) == is_received


def test_after_an_outage_workers_get_one_search_to_hold_their_calls(echo, monkeypatch, settings):
    def searches(*pauses):
        with mock.patch.object(dispatching, "resend_lost", return_value=0) as search:
            for seconds in pauses:
                clock.monotonic.return_value += seconds
                dispatching.step()
        return search.call_count

    monkeypatch.setattr(dispatching, "time", clock := mock.Mock(**{"monotonic.return_value": 1}))
    settings.SEKALI_LOST_MESSAGE_AGE, settings.SEKALI_LOST_MESSAGE_INTERVAL = 10, 5
    echo.delay()
    assert searches(0, 3, 3) == 1
    assert (searches(3, 3), searches(60), searches(3, 3)) == (1, 0, 1)
    assert searches(60, 60, 60, 60) == 2  # slow rounds still search


def test_a_search_reads_one_call_of_a_queue_that_has_lost_none(app, echo):
    for queue in ("busy", "celery"):
        group(echo.s().set(queue=queue) for _ in range(5)).delay()
    make_overdue()
    with mock.patch.object(lost_calls._Overdue, "of", wraps=lost_calls._Overdue.of) as read:
        assert (resend(), read.call_count) == (0, 2)
        take(app)
        assert (resend(), read.call_count) == (5, 2 + 2 + 5)


def test_a_lost_call_is_found_behind_a_queue_of_the_same_name_in_another_broker(
    app, echo, locks, settings
):
    settings.SEKALI_DEPLOYMENT = "production"
    with closing(Celery("reports", broker=locks.url, set_as_current=False, fixups=[])) as second:
        make_durable(second)
        echo.delay()
        make_overdue()
        lost = declare(second, "report").delay()
        take(second)
        Operation.objects.filter(pk=lost.id).update(due_at=Now())
        add_node(queues=["celery"])
        wait_until(lambda: dispatching.resend_lost(["celery:echo", "celery:report"]), every=0)
        assert (ids(take(second)), len(take(app))) == ([lost.id], 1)


def test_a_search_does_not_connect_to_redis_for_each_queue(app, echo, broker):
    group(echo.s().set(queue=f"queue-{number}") for number in range(20)).delay()
    make_overdue()
    with broker.client() as client:
        before = client.info("stats")["total_connections_received"]
        assert resend() == 0
        assert client.info("stats")["total_connections_received"] - before < 10


def findings():
    Operation.objects.update(not_before=Now() - timedelta(minutes=2))
    return [finding.problem for finding in dict(examine(["unclaimed calls"]))["unclaimed calls"]]


@pytest.mark.parametrize("has_worker", [True, False])
def test_a_call_that_nobody_claims_is_reported_and_never_given_up(app, echo, has_worker):
    if has_worker:
        add_node(queues=["celery"], deployment=deployments.name())
    echo.delay()
    for number in range(20):
        assert len(take(app)) == 1
        assert len(findings()) == (number >= 3)
        make_overdue()
        resend(has_worker=has_worker)
    (problem,) = findings()
    assert "echo have left the queue celery 20 times" in problem
    assert ("may be busy" if has_worker else "cannot reach the database") in problem
    testing.drain()
    assert (Operation.objects.get().state, findings()) == ("done", [])


def test_a_call_whose_task_a_worker_lacks_waits_longer_each_time(app, echo, settings):
    settings.SEKALI_DEFER_LIMIT = 0
    echo.delay()
    delays, rows = [], Operation.objects.values_list(F("due_at") - Now(), flat=True)
    for _ in range(30):
        assert unknown_kinds.defer(Operation.objects.get().pk, "celery:echo").dead == 0
        delays.append(rows.get())
    assert delays[0] < delays[10] < delays[20] < delays[-1] <= timedelta(minutes=10)
    assert "does not have the task" in findings()[0]


@pytest.mark.parametrize(
    ("server", "highest", "urgent", "low", "resent"),
    [
        ("broker", None, 0, 9, 1),
        ("broker", None, 0, 2, 0),  # Redis keeps these two in one list
        ("broker", None, 9, 0, 0),
        ("rabbit_server", 9, 9, 0, 1),
        ("rabbit_server", None, 9, 0, 0),
    ],
)
def test_an_urgent_message_is_lost_once_a_worker_takes_older_ones_of_low_priority(
    request, app, echo, settings, server, highest, urgent, low, resent
):
    settings.SEKALI_LOST_MESSAGE_INTERVAL = 0
    app.conf.update(broker_url=request.getfixturevalue(server).url, task_queue_max_priority=highest)
    app.conf.broker_transport_options = {"confirm_publish": True}
    app.conf.task_default_queue = queue = f"up-to-{highest}"
    echo.apply_async(priority=low)
    lost = echo.apply_async(priority=urgent)
    (older,) = (each for each in take(app, queue) if each.headers["id"] != lost.id)
    app.send_task("of.the.backlog", priority=low)
    Operation.objects.filter(pk=lost.id).update(due_at=Now())
    assert resend() == 0
    receive(app, older)
    assert resend() == resent


def test_the_dispatcher_keeps_its_connection_to_the_broker(app, echo):
    with mock.patch.object(connections, "new_producer", wraps=connections.new_producer) as connect:
        for _ in range(3):
            echo.apply_async(countdown=600)
            Operation.objects.filter(asleep=True).update(
                asleep=False, not_before=Now(), due_at=Now()
            )
            dispatching.step()
    assert (len(take(app)), connect.call_count) == (3, 1)


def test_a_refusing_queue_holds_up_no_other(app, echo, broker, settings, monkeypatch):
    monkeypatch.setattr(dispatching, "BATCH", 2)
    settings.SEKALI_PUBLISH_PAUSE = 600
    with broker.client() as client:
        client.set("taken", "no list")
    for _ in range(3):
        echo.apply_async(queue="taken")
    other = echo.delay()
    assert ids(take(app)) == [other.id]
    Operation.objects.update(sent_at=None, due_at=Now())
    publishing._paused_until.clear()
    for _ in range(2):
        dispatching.step()
    assert ids(take(app)) == [other.id]
    assert Operation.objects.filter(state="pending", sent_at=None).count() == 3


@pytest.mark.new_database
def test_a_queue_that_rabbitmq_will_never_declare(app, echo, rabbit_server):
    rabbit_server.recover()
    app.conf.broker_url = rabbit_server.url
    queues = [Queue(name, routing_key=name) for name in ("differs", "sound")]
    app.conf.task_queues = queues
    with rabbit_server.connect() as connection:
        connection.channel().queue_declare("differs", durable=True, arguments={"x-max-length": 9})
    with pytest.raises(Exception, match="PRECONDITION_FAILED"):
        echo.apply_async(queue="differs")
    _, sound = (echo.apply_async(queue=queue.name, countdown=600) for queue in queues)
    Operation.objects.update(asleep=False, not_before=Now(), due_at=Now())
    dispatching.step()
    assert "PRECONDITION_FAILED" in DeadLetter.objects.get().message
    for _ in range(2):
        assert ids(wait_until(lambda: take(app, "sound"))) == [sound.id]
        Operation.objects.filter(state="pending").update(due_at=Now())
        resend()


@pytest.mark.parametrize("server", ["broker", "rabbit_server"])
def test_a_caller_fails_over_when_its_node_dies(request, app, echo, server):
    url = request.getfixturevalue(server).url
    with Proxy(url) as first, Proxy(url) as second:
        app.conf.broker_url = [first.url, second.url, url]
        app.conf.broker_transport_options = {"confirm_publish": True}
        results = [echo.apply_async(queue="cluster")]
    results.append(echo.apply_async(queue="cluster"))
    app.conf.broker_url = url
    assert ids(take(app, "cluster")) == [each.id for each in results]


def test_doctor_names_the_projects_broker_when_it_is_down(app):
    app.conf.broker_url = f"redis://:secret@127.0.0.1:{CLOSED_PORT}/0"
    ((_, (finding,)),) = examine(["broker"])
    assert f"redis://localhost:{CLOSED_PORT}/0" in finding.problem
    assert "secret" not in finding.problem
    app.conf.task_always_eager = True
    connections.ping_all()  # such a project needs no broker


def test_a_message_names_its_queue_and_priority(app, echo):
    echo.apply_async(priority=3)
    (message,) = take(app)
    assert message.headers["sekali"]["line"] == "celery 3"
    ticket = publishing.Ticket.read(message.headers)
    assert (ticket.queue, ticket.priority) == ("celery", 3)
