"""Pages and commands show a call's marks wherever they list it."""

import json
from io import StringIO

import pytest
from celery import chain
from celery.beat import Scheduler
from django.core.management import call_command
from django.utils import timezone

from operations import testing
from operations.celery.beat.process import Diary
from operations.models import Attempt, Operation, Schedule
from tests.lab.durable.bulk_runs import task
from tests.operations.operators.dead_letters.pages import read
from tests.operations.operators.requests.rows import CALLS, REQUESTS, stored

__all__ = ["task"]

pytestmark = pytest.mark.usefixtures("database", "locks")
MARK = "after a lost attempt"


@pytest.fixture
def pay(task):
    @task("pay")
    def pay(order):
        return pay.request.retries or pay.retry(countdown=0)

    return pay


def run_all():
    """Return the first call, which has needed two attempts."""
    testing.drain(skip_waits=True)
    return Operation.objects.earliest("seq")


def lose_first_attempt(call):
    Attempt.objects.filter(pk=call.history.earliest("epoch").pk).update(outcome="lost")


def output(*arguments):
    out, err = StringIO(), StringIO()
    call_command(*map(str, arguments), stdout=out, stderr=err)
    return out.getvalue(), err.getvalue()


def commands_for(call):
    return [
        ("sekali", "requests", "find", "pay-1"),
        ("sekali", "calls", "find", "7"),
        ("sekali", "calls", "list", "--state=done"),
        ("sekali", "calls", "bulk-run-again", "shop.pay", "--state=done"),
        ("sekali", "calls", "show", call.pk),
    ]


def test_each_page_and_command_that_lists_a_call_shows_its_mark(pay, chief):
    chain(pay.si(7), pay.si(8)).delay()
    call = run_all()
    follower = Operation.objects.latest("seq")
    request, now = stored("pay-1", calls=[call.pk]), timezone.now()
    times = {"next_at": now, "last_at": now, "declared_at": now}
    Schedule.objects.create(name="daily", definition="@daily", last_operation=call.pk, **times)
    pages = [
        REQUESTS,
        f"{REQUESTS}{request.public_id}/change/",
        CALLS,
        f"{CALLS}{follower.pk}/change/",  # its canvas
        f"{CALLS}bulk/?action=run_again&state=done&kind={call.kind}",
        "/admin/operations/schedule/",
    ]
    commands = [*commands_for(call), ("sekali", "calls", "show", follower.pk)]

    def marked():
        texts = {page: read(chief, page) for page in pages}
        texts |= {command: "".join(output(*command)) for command in commands}
        return [name for name, text in texts.items() if MARK in text]

    assert marked() == []
    lose_first_attempt(call)
    assert marked() == [*pages, *commands]


def test_its_own_page_and_beats_entry_show_the_mark(pay, chief):
    pay.app.conf.beat_schedule = {"hourly": {"task": "shop.pay", "schedule": 3600, "args": [7]}}
    diary = Diary(scheduler := Scheduler(pay.app))
    scheduler.apply_entry(scheduler.schedule["hourly"])
    diary.write()
    call = run_all()
    pages = f"{CALLS}{call.pk}/change/", "/admin/operations/schedule/"
    assert [MARK in read(chief, page) for page in pages] == [False, False]
    lose_first_attempt(call)
    assert [MARK in read(chief, page) for page in pages] == [True, True]


def test_programs_get_the_mark_as_a_further_field_and_the_same_columns(pay):
    pay.delay(7)
    call = run_all()
    stored("pay-1", calls=[call.pk])
    columns = output("sekali", "requests", "find", "pay-1")[0]
    lose_first_attempt(call)
    assert output("sekali", "requests", "find", "pay-1")[0] == columns
    request, found, waiting, preview, history = (
        json.loads(output(*command, "--json")[0]) for command in commands_for(call)
    )
    with_state = request[0]["calls"][0], found["calls"][0], history[0]
    assert [(each["state"], each["mark"]) for each in with_state] == [("done", MARK)] * 3
    assert waiting[0]["mark"] == preview["examples"][0]["mark"] == MARK


def test_a_request_says_that_its_call_is_being_cancelled(pay, chief):
    pay.delay(7)
    request = stored("pay-1", calls=[Operation.objects.get().pk])
    pages = REQUESTS, f"{REQUESTS}{request.public_id}/change/"
    assert ["cancelling" in read(chief, page) for page in pages] == [False, False]
    Operation.objects.update(cancel_requested=True)
    assert ["cancelling" in read(chief, page) for page in pages] == [True, True]
