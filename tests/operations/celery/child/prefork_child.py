"""Runs messages in the test's process, as a child of the prefork pool does."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from celery.app import trace

from operations.celery.calls import own_connection
from operations.celery.calls.message import OWN
from operations.celery.calls.publishing import Ticket
from operations.celery.calls.running import Start
from operations.celery.child import run, session
from operations.celery.child.handing_over import START
from operations.celery.main import requests
from operations.models import Attempt, Operation
from tests.lab.waiting import PATIENCE


class Child:
    """Runs each message in this process, and counts the connections that were borrowed for it."""

    def __init__(self, app):
        self.runs, self.borrowed, self.body = 0, 0, lambda: None

        @app.task(name="work", shared=False, lazy=False)
        def work():
            self.runs += 1
            self.body()

        self.task = work

    def run(self, before=lambda: None):
        self.runs = self.borrowed = 0
        Operation.objects.all().delete()
        self.task.delay()
        app = self.task.app
        with app.connection() as broker, broker.SimpleQueue(app.amqp.queues["celery"]) as queue:
            message = queue.get(timeout=PATIENCE)
            message.ack()
        request = message.headers | {"delivery_info": message.delivery_info}
        request[OWN] = requests._for_worker(Ticket.read(request), request, "here").header()
        before()
        tracer = run._Tracer(self.task, trace.build_tracer("work", self.task, app=app))
        left = getattr(tracer(request["id"], [], {}, request).retval, "left", None)
        if isinstance(left, Start):  # the main process would give the call to the pool again
            return tracer(request["id"], [], {}, request | {START: left})
        return left


@pytest.fixture
def child(database, durable_app, broker, monkeypatch):
    """A child whose connection is open, as after its first call."""
    child, borrowed = Child(durable_app), own_connection.borrowed

    def counted(**options):
        child.borrowed += 1
        return borrowed(**options)

    broker.flush()
    monkeypatch.setattr(session, "current_process", lambda: SimpleNamespace(index=0))
    monkeypatch.setattr(session, "reused", nullcontext)
    monkeypatch.setattr(run, "_prepare_process", lambda _: None)
    monkeypatch.setattr(own_connection, "borrowed", counted)
    for name in ("BRIEF", "MEMORY"):
        monkeypatch.setattr(own_connection, name, PATIENCE)
    monkeypatch.setattr(own_connection, "IS_SCARCE", "SELECT WHERE false")
    child.run()
    return child


def ended():
    return Operation.objects.get().state, list(Attempt.objects.values_list("outcome", flat=True))
