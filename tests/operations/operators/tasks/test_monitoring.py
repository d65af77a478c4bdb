"""What Flower and the exporter learn of stored calls. ``tests/differential`` has real workers."""

from unittest import mock

import pytest
from celery import group
from kombu import Queue

from operations import Handle
from operations.celery.dispatcher import dispatching, events
from operations.models import Operation
from operations.observability import process_counts
from operations.observability.metrics import PUBLISHED
from operations.operators.diagnostics.exporter import queue_metrics
from operations.store.controls.backlog import Snapshot
from tests.lab.brokers import rabbit_server
from tests.lab.closed_port import CLOSED_PORT
from tests.lab.durable.echo_app import app, echo
from tests.lab.waiting import PATIENCE

__all__ = ["app", "echo", "rabbit_server"]

BROKERS = ["broker", pytest.param("rabbit_server", marks=pytest.mark.release)]


def cancel_a_call(task):
    id = task.delay().id
    Handle(Operation.objects.get().pk).cancel()
    dispatching.step()
    assert Operation.objects.get().announced
    return id


def lengths():
    with Snapshot().shared():
        return {sample.labels[0]: sample.value for sample in queue_metrics.queues()}


@pytest.mark.parametrize(
    ("groups", "task_sends", "is_sent"),
    [
        pytest.param(None, True, True, id="outside a worker"),
        pytest.param({"worker"}, True, False, id="events are off"),
        pytest.param({"worker", "task"}, True, True, id="Flower has enabled them"),
        pytest.param({"worker", "task"}, False, False, id="the task sends none"),
    ],
)
def test_a_cancellation_is_an_event_unless_those_are_off(
    echo, monkeypatch, groups, task_sends, is_sent
):
    worker = mock.Mock(task_events=False, **{"consumer.event_dispatcher.groups": groups})
    monkeypatch.setattr(events, "workers", {worker} if groups else set())
    echo.send_events = task_sends
    with mock.patch("celery.events.dispatcher.EventDispatcher.publish") as publish:
        cancel_a_call(echo)
    assert [call.args[0] for call in publish.call_args_list] == ["task-revoked"] * is_sent


def test_a_refused_event_does_not_stop_the_dispatcher(echo):
    with mock.patch("celery.events.dispatcher.EventDispatcher.publish", side_effect=OSError):
        cancel_a_call(echo)


@pytest.mark.release
def test_the_event_arrives_on_rabbitmq(app, echo, rabbit_server):
    app.conf.broker_url = rabbit_server.url
    with app.connection() as connection:
        queue = Queue("listener", app.events.Receiver(connection).exchange, "#", exclusive=True)
        with connection.SimpleQueue(queue, no_ack=True) as listener:
            id = cancel_a_call(echo)
            event = listener.get(timeout=PATIENCE).payload
    assert (event["type"], event["uuid"]) == ("task-revoked", id)


def test_each_published_call_is_counted_once(echo, locks):
    def published():
        process_counts.send()
        return process_counts.totals().get((PUBLISHED.name, f"celery:{echo.name}"), 0)

    before = published()
    echo.delay()
    group(echo.s(), echo.s()).delay()
    echo.apply_async(countdown=600)
    assert published() == before + 3


@pytest.mark.parametrize("server", BROKERS)
def test_a_queues_length_needs_no_database(
    app, echo, broker, server, request, django_assert_num_queries
):
    app.conf.broker_url = request.getfixturevalue(server).url
    app.conf.broker_transport_options = {"confirm_publish": True}
    echo.delay()
    before = lengths()["celery"]
    echo.delay()
    echo.apply_async(priority=6)
    with django_assert_num_queries(0):
        assert lengths()["celery"] == before + 2


def test_an_outage_of_the_projects_broker_hides_no_queue_of_operations(app, echo, broker):
    app.conf.broker_url = f"redis://127.0.0.1:{CLOSED_PORT}/0"
    with mock.patch.object(queue_metrics, "needs_own_broker", return_value=True):
        assert "scripted.local" in lengths()
