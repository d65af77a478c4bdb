"""An application for canvases, with the Redis backend. The test plays worker and dispatcher."""

from collections import Counter
from datetime import timedelta
from uuid import uuid4

import pytest
from celery import group
from django.db.models.functions import Now

from operations import testing
from operations.celery.canvas import overdue
from operations.celery.dispatcher import endings
from operations.celery.tasks import declaration
from operations.models import Chord, DeadLetter
from operations.store.ended import dead_letters
from tests.lab.durable import declare


class Tasks:
    def __init__(self, app):
        self.app, self.broken, self.runs = app, set(), Counter()
        self.bodies, self.errors = [], []

        def part(value):
            self.runs[str(value)] += 1
            if str(value) in self.broken:
                raise KeyError(value)
            return value

        def body(results):
            self.bodies.append(results)
            return results

        def errback(request, error, traceback):
            self.errors.append(error)

        def spread(task, *values):
            return task.replace(group([self.part.si(value) for value in values]))

        def become(task, value):
            return task.replace(self.part.si(value))

        self.part = declare(app, part, name="shop.part")
        self.body = declare(app, body, name="shop.body")
        self.errback = declare(app, errback, name="shop.errback")
        self.spread = declare(app, spread, name="shop.spread", bind=True)
        self.become = declare(app, become, name="shop.become", bind=True)

    def parts(self, values):
        return [self.part.si(value) for value in values]

    def work(self):
        """Until nothing is left, with all of Celery's time gone by."""
        for _ in range(4):
            testing.drain(raise_errors=False)
            endings.announce(list(declaration.tasks))
            Chord.objects.update(due_at=Now())
            overdue.finish()

    def replay(self, value):
        self.broken.discard(value)
        letter = DeadLetter.objects.get(state="open", operation__payload__args=[value])
        assert dead_letters.replay(letter.pk, by=None)

    def discard(self):
        options = {"compensation": None, "compensation_id": uuid4(), "retention": timedelta(1)}
        assert dead_letters.discard(
            DeadLetter.objects.get().pk, by=None, reason="obsolete", **options
        )


@pytest.fixture
def tasks(durable_app, db, broker, monkeypatch):
    durable_app.conf.result_backend = broker.url
    # Celery restores nested signatures for the current application.
    monkeypatch.setattr("celery._state._tls.current_app", durable_app)
    return Tasks(durable_app)
