"""The pytest plugin for Celery's tests. It writes their outcomes to ``$SUITE_OUTCOMES``."""

import json
import os
import zlib
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import celery.contrib.testing.app
import celery.contrib.testing.worker
import django
from celery.app.control import Control

from tests.celery_suite.application import DURABLE, new_app

# Celery's conftest.py imports its fixtures by name, so that a plugin cannot replace them. They
# look up these two when they run.
celery.contrib.testing.app.TestApp = new_app
celery.contrib.testing.worker.start_worker = lambda *_, **__: nullcontext()

_outcomes = {}


def pytest_configure():
    if DURABLE:
        django.setup()
        Control.purge = _purge_and_cancel


def _purge_and_cancel(control, connection=None):
    """Celery's tests purge the queue to be rid of calls, which would come back in a later test."""
    from operations.calling.handles import Handle
    from operations.celery.calls.publishing import Ticket

    with control.app.connection_or_acquire(connection) as broker, broker.channel() as channel:
        purged = [
            message
            for queue in control.app.amqp.queues
            for message in iter(partial(channel.basic_get, queue, no_ack=True), None)
        ]
    for message in purged:
        if ticket := Ticket.read(message.headers):
            Handle(ticket.id).cancel()
    return len(purged)


def pytest_collection_modifyitems(items):
    """Keep the tests of one part. A test is in the same part on both sides."""
    part, parts = map(int, os.environ["SUITE_PART"].split("/"))
    items[:] = [item for item in items if zlib.crc32(item.nodeid.encode()) % parts == part]


def pytest_runtest_logreport(report):
    """The first phase or subtest that does not pass decides."""
    if _outcomes.get(report.nodeid, "passed") == "passed":
        _outcomes[report.nodeid] = report.outcome


def pytest_sessionfinish():
    Path(os.environ["SUITE_OUTCOMES"]).write_text(json.dumps(_outcomes, indent=2))
