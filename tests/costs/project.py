"""Tasks and views that do next to nothing, so that what reaches the servers is Sekali's."""

# ruff: noqa: E402  (Django must be set up first)

import os
import socket
import sys
import time
from unittest import mock
from urllib.parse import urlsplit
from wsgiref.simple_server import make_server

import django

django.setup()

from celery import Celery, signals
from celery.worker.request import Request
from django.core.handlers.wsgi import WSGIHandler
from django.db import connection, transaction
from django.urls import include, path
from redis import Connection, Redis
from rest_framework.decorators import api_view
from rest_framework.response import Response

from locks import leased
from locks.cache import CacheEntry
from operations.api import SubmitView, idempotent
from operations.celery import make_durable
from operations.observability import process_counts
from operations.running.attempts import heartbeat

app = Celery("costs", broker=os.environ["REDIS_URL"], task_acks_late=True)
make_durable(app)


class CountedRequest(Request):
    def acknowledge(self):
        """Tell the test, from the main process, that the child has returned."""
        super().acknowledge()
        with Redis.from_url(os.environ["REDIS_URL"]) as client:
            client.incr("returned")


app.Task.Request = CountedRequest


@signals.worker_process_init.connect
def be_counted(**_):
    """Lead this process through its proxies, and stop its clock.

    Without the passing of time there is no periodic work, and a child always counts as busy. So
    the counts are the same however slow the machine is.
    """
    now, resolve = time.monotonic(), socket.getaddrinfo
    time.monotonic = lambda: now
    heartbeat.TICK = process_counts.INTERVAL = 3600  # their threads sleep without reading the clock
    os.environ["PGPORT"], redis = os.environ["PROXIES"].split()
    ports = {urlsplit(os.environ["REDIS_URL"]).port: int(redis)}
    socket.getaddrinfo = lambda host, port, *more: resolve(host, ports.get(port, port), *more)


def load_stock(sku: str):
    return 0


STOCK = CacheEntry("stock", key="{sku}", load=load_stock, ttl=60, tolerates=60, source="Product")


@app.task
def empty():
    pass


@app.task(queue="unread")
def unread():
    pass


@app.task(sekali={"invalidates": [STOCK.on(sku="{sku}")]})
@leased("stock:{sku}", ttl=600)
def sell(sku: str):
    with connection.cursor() as cursor:
        cursor.execute("UPDATE auth_user SET first_name = %s", [sku])


def delay(request):
    return Response({"id": empty.delay().id})


def loop(request, method):
    """Respond with the round trips to Redis. It answers during a batch, which confuses a proxy."""
    send = Connection.send_packed_command
    counting = mock.patch.object(Connection, send.__name__, autospec=True, side_effect=send)
    with counting as sends, transaction.atomic():
        for _ in range(request.data["calls"]):
            getattr(unread, method)()
    return Response(sends.call_count)


urlpatterns = [
    path("loop/<method>", api_view(["POST"])(loop)),
    path("delay", api_view(["POST"])(delay)),
    path("idempotent", idempotent(atomic=True)(api_view(["POST"])(delay))),
    path("endpoint", SubmitView.as_view(kind=sell)),
    path("api/", include("operations.api.urls")),
]


def serve():
    server = make_server("127.0.0.1", int(sys.argv[1]), WSGIHandler())
    be_counted()
    sys.stdout.write("ready.\n")
    server.serve_forever()
