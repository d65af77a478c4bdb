"""Tasks that fail, so that an operator has calls to look at and to cancel."""

from functools import partial

import pytest

from operations import Refused, testing
from operations.models import DeadLetter
from tests.lab.commands import command
from tests.lab.durable import declare

SECRET = "open-sesame"
CANCEL = "sekali", "calls", "bulk-cancel", "--reason=Mistake"


@pytest.fixture
def task(durable_app):
    durable_app.conf.accept_content = ["json", "pickle"]
    return lambda **options: partial(declare, durable_app, **{"name": "shop.mail"} | options)


@pytest.fixture
def mail(task):
    @task()
    def mail(customer: int, to, token="", *, copies: list | None = None):
        raise ValueError(f"Refused {to} with {token} and {copies}")

    return mail


def dead():
    testing.drain(skip_waits=True, raise_errors=False)
    return DeadLetter.objects.latest("pk")


def set_seats(account: int, seats: int) -> None:
    if seats == 0:
        raise Refused("no_seats")
    if seats == 5:
        raise KeyError("plan")


@pytest.fixture
def push(durable_app):
    return declare(durable_app, set_seats, name="shop.push", sekali={"resource": "crm:{account}"})


def preview(condition):
    return command("sekali", "calls", "bulk-cancel", "shop.ship", "--where", condition)
