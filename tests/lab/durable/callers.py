"""A task with Celery's base class for Django, and what its callers have stored and sent."""

import pytest
from celery.contrib.django.task import DjangoTask
from django.db import connection

from operations.models import Operation
from tests.lab.connecting import connected_with
from tests.lab.durable.echo_app import declare, take
from tests.lab.proxy import Proxy


@pytest.fixture
def app(durable_app, database):
    return durable_app


@pytest.fixture
def echo(app):
    return declare(app, base=DjangoTask)


@pytest.fixture(params=["plain", "durable"])
def either(request, app):
    """The same task on plain Celery, as the control, and with its calls stored."""
    return declare(app, base=DjangoTask, sekali=request.param == "durable")


def sql(text):
    with connection.cursor() as cursor:
        cursor.execute(text)
        return cursor.fetchone() if cursor.description else None


def sent(app):
    return [message.payload[0][0] for message in take(app)]


@pytest.fixture
def proxy(app, database):
    with Proxy(database) as proxy, connected_with(HOST="127.0.0.1", PORT=proxy.port):
        yield proxy


def stored():
    return [row.payload["args"][0] for row in Operation.objects.order_by("seq")]
