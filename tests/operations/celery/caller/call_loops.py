"""Makes many calls of a task in one transaction, and watches how they are sent."""

from contextlib import contextmanager

import pytest
from celery import signals
from django.db import transaction

from operations.models import Operation
from tests.lab.proxy import Proxy

ROWS = list(range(24))


@pytest.fixture(params=["apply_async", "apply_async_on_commit"])
def call(request, echo):
    """Calls the task with one argument."""
    return lambda row, **options: getattr(echo, request.param)([row], **options)


def loop(call, rows=ROWS):
    with transaction.atomic():
        for row in rows:
            call(row)


def unsent():
    return [row.payload["args"][0] for row in Operation.objects.filter(sent_at=None)]


@contextmanager
def receiving(name, receiver):
    getattr(signals, name).connect(receiver)
    try:
        yield
    finally:
        getattr(signals, name).disconnect(receiver)


@pytest.fixture
def redis_proxy(app, broker):
    with Proxy(broker.url) as proxy:
        app.conf.broker_url = proxy.url
        yield proxy
