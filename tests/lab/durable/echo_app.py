"""An application with the task ``echo``, and the messages that its calls leave in the broker."""

from datetime import timedelta

import pytest
from django.db.models.functions import Now

from operations.celery.dispatcher import dispatching
from operations.models import Operation
from tests.lab import durable as celery_tasks
from tests.lab.nodes import add_node


@pytest.fixture
def app(durable_app, database, monkeypatch):
    monkeypatch.setattr(dispatching, "_memory", dispatching._Memory())
    return durable_app


@pytest.fixture
def echo(app):
    return declare(app)


def declare(app, name="echo", **options):
    return celery_tasks.declare(app, lambda *args, **_: args, name=name, **options)


def take(app, queue="celery"):
    """Empty the queue, and return its messages."""
    with app.connection_for_write() as broker, broker.channel() as channel:
        return list(iter(lambda: channel.basic_get(queue, no_ack=True), None))


def make_overdue():
    Operation.objects.update(sent_at=Now() - timedelta(seconds=11), due_at=Now())


def resend(*, has_worker=True):
    """One search for lost messages, by default while a worker reads the queue of each call."""
    queues = [*Operation.objects.values_list("queue", flat=True), "celery"] if has_worker else []
    node = add_node(queues=queues)
    try:
        return dispatching.resend_lost(["celery:echo"])
    finally:
        node.delete()


def tasks_in(messages):
    return [each.headers["task"] for each in messages]
