"""The tasks. The first task of each order waits while the file ``hold`` exists."""

import os
import time
from pathlib import Path

from celery import Celery
from django.conf import settings

from operations.celery import make_durable
from tests.own_worker.project.shop.notes import note, wait_for

app = Celery("shop", broker=settings.SEKALI_REDIS_URL)
make_durable(app, rerun_lost="NO_RERUN" not in os.environ)


class Declined(Exception):
    pass


def begin(order, seconds):
    note("began", order)
    time.sleep(seconds)
    wait_for(lambda: not Path("hold").exists())


def record(text):
    from django.contrib.auth.models import Group

    Group.objects.get_or_create(name=text)


@app.task
def place(order, seconds):
    """Needs the database before and after its call."""
    record(f"{order} opened")
    begin(order, seconds)
    ship.delay(order)
    record(f"{order} placed")


@app.task
def confirm(order, seconds):
    """Needs the database only for its call."""
    begin(order, seconds)
    note("mail", order)
    ship.delay(order)


@app.task(throws=(Declined,))
def charge(order, seconds):
    begin(order, seconds)
    raise Declined


@app.task
def ship(order):
    record(f"{order} shipped")


@app.task
def cancel(order, reason):
    record(f"{order} cancelled: {reason}")


@app.task(sekali={"resource": "pager"})
def alert(request, error, _traceback):
    record(f"{request.args[0]} alerted: {type(error).__name__}")


def send(orders, seconds):
    for order in orders:
        task = app.tasks[f"{__name__}.{order.partition('-')[0]}"]
        task.apply_async([order, seconds], link_error=[cancel.si(order, "failed"), alert.s()])
