"""Tasks to act on in bulk, and the command that starts such a run."""

import io
import json
from decimal import Decimal
from functools import partial

import pytest
from django.core.management import call_command

from operations import Refused, operation, testing
from operations.celery.tasks import declaration
from operations.models import Operation, ReplayRun
from operations.store.controls.audit import Author
from tests.lab.durable import declare
from tests.operations.operators.dead_letters.dead import advance

ADA = Author("ada")
FAST = "--rate=1000", "--reason=Wrong prices"


@pytest.fixture
def task(durable_app):
    durable_app.conf.accept_content = ["json", "pickle"]

    def task(name, sekali=(), **options):
        own = {"keep_arguments": True, **dict(sekali)}
        return partial(declare, durable_app, name=f"shop.{name}", sekali=own, **options)

    return task


@pytest.fixture
def ran():
    return []


@pytest.fixture
def export(task, ran):
    @task("export", {"personal": ["email"]})
    def export(customer_id, page=0, token="", email=""):
        ran.append(customer_id)

    return export


@pytest.fixture
def ship(ran):
    @operation("depot.ship")
    def ship(order: int, note: str = "", price: Decimal = Decimal(0)) -> None:
        ran.append((order, note, price))
        if note == "refuse":
            raise Refused("no")

    return ship


def command(*arguments):
    """Run ``manage.py sekali``, and return its stdout."""
    out = io.StringIO()
    call_command("sekali", *map(str, arguments), stdout=out, stderr=io.StringIO())
    return out.getvalue()


def states():
    return list(Operation.objects.order_by("seq").values_list("state", flat=True))


def finish():
    run = ReplayRun.objects.latest("pk")
    for _ in range(50):
        if advance(run).state != "running":
            return run
        if run.in_progress:
            testing.drain(raise_errors=False)
    raise AssertionError(vars(run))


def grouped(*arguments):
    rows = json.loads(command("calls", "list", *arguments, "--json"))
    return {row["value"]: row["count"] for row in rows}


def cancel_all(*options):
    command("calls", "bulk-cancel", "*", *options, "--reason=Broken")
    return ReplayRun.objects.latest("pk").pk


@pytest.fixture
def down():
    return {1, 2}


@pytest.fixture
def deliver(task, ran, down):
    @task("deliver")
    def deliver(customer_id, event=0):
        if customer_id in down:
            raise ConnectionError
        ran.append((customer_id, event))

    declaration.declare(deliver)
    return deliver


def cancel_the_running_call():
    running = Operation.objects.get(state="running")
    command("calls", "cancel", running.pk, "--reason=r")
