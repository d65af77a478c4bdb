"""Probes and copies reach a call's worker, although only RabbitMQ knows where its route ends."""

import secrets
from types import SimpleNamespace

import pytest
from django.db.models.functions import Now
from kombu import Exchange, Queue

from operations.celery.calls import publishing, receipts
from operations.celery.dispatcher import dispatching
from operations.celery.main import requeueing
from operations.models import Operation
from tests.lab.brokers import rabbit_server
from tests.lab.durable.echo_app import app, declare, echo, take, tasks_in
from tests.lab.waiting import wait_until

__all__ = ["app", "echo", "rabbit_server"]

pytestmark = [pytest.mark.slow, pytest.mark.new_database]


@pytest.fixture
def new_queue(app, rabbit_server, settings):
    """Declares a queue with an exchange of its own. The application knows neither."""
    settings.SEKALI_LOST_MESSAGE_INTERVAL = 0
    rabbit_server.recover()
    app.conf.broker_url = rabbit_server.url
    app.conf.broker_transport_options = {"confirm_publish": True}
    queues = []
    with app.connection_for_write() as connection:

        def make(type, **options):
            name = secrets.token_hex(8)
            queues.append(Queue(name, Exchange(name, type), "mail.*", **options))
            queues[-1](connection).declare()
            return queues[-1]

        app.conf.task_queues = [make("direct")]
        app.conf.task_default_queue = queues[0].name
        yield make
        for queue in queues:
            queue(connection).delete()
            queue.exchange(connection).delete()


def route_to(queue):
    return {"exchange": queue.exchange.name, "routing_key": "mail.eu", "headers": {"zone": "eu"}}


def received(app, queue):
    return wait_until(lambda: take(app, queue.name))


def search():
    Operation.objects.update(due_at=Now())
    return dispatching.resend_lost(["celery:echo", "celery:stub"])


def answer_probe(app, queue):
    (probe,) = received(app, queue)
    assert receipts.note_probe(probe.headers)
    receipts.write(app)


@pytest.fixture(params=["topic", "headers", "forwarded"])
def queue(request, new_queue, echo):
    """The queue in which the message of a new call arrives."""
    if request.param == "headers":
        first = last = new_queue("headers", binding_arguments={"zone": "eu"})
    else:
        first = last = new_queue("topic")
    if request.param == "forwarded":
        arguments = {"x-message-ttl": 0, "x-dead-letter-exchange": last.exchange.name}
        first = new_queue("topic", queue_arguments=arguments)
    echo.apply_async(**route_to(first), queue=None if first is last else first)
    return last


def test_a_probe_finds_the_worker_of_a_lost_call(app, queue):
    received(app, queue)
    assert search() == 0
    answer_probe(app, queue)
    assert search() == 1
    assert tasks_in(received(app, queue)) == ["echo"]


def test_a_message_that_is_put_back_returns_to_its_worker(app, queue):
    with app.connection_for_write() as connection:
        message = wait_until(lambda: queue(connection).get(no_ack=True))
    requeueing.put_back(app, message, publishing.Ticket.read(message.headers))
    assert tasks_in(received(app, queue)) == ["echo"]


@pytest.mark.parametrize("proof", ["probe", "call"])
def test_our_worker_says_nothing_about_the_task_of_another_service(app, new_queue, echo, proof):
    ours, theirs = new_queue("topic"), new_queue("topic")
    echo.apply_async(**route_to(ours))
    declare(app, "stub").apply_async(**route_to(theirs))
    assert tasks_in(received(app, ours) + received(app, theirs)) == ["echo", "stub"]
    if proof == "probe":
        search()
        answer_probe(app, ours)
    else:
        echo.apply_async(**route_to(ours))
        receipts.note(publishing.Ticket.read(received(app, ours)[0].headers))
        receipts.write(app)
    search()
    assert "echo" in tasks_in(received(app, ours))
    assert "stub" not in tasks_in(received(app, theirs))


def test_a_copy_for_a_queue_of_add_consumer_passes_no_exchange(app, new_queue, echo):
    echo.apply_async(queue=(added := new_queue("topic")))
    with app.connection_for_write() as connection:
        message = wait_until(lambda: added(connection).get(no_ack=True))
    message.sekali_consumer = SimpleNamespace(task_consumer=SimpleNamespace(queues=[added]))
    requeueing.put_back(app, message, publishing.Ticket.read(message.headers))
    assert [each.delivery_info["exchange"] for each in received(app, added)] == [""]
