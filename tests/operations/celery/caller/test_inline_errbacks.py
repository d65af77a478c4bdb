"""An inline errback runs during the outage of the database that has failed its task."""

import time
from contextlib import nullcontext
from types import SimpleNamespace

import psycopg
import pytest
from django.contrib.auth.models import Group
from django.db import connection, connections, transaction

from operations.celery.caller import inline_errbacks
from operations.models import Operation
from tests.lab.durable import declare
from tests.lab.durable.worker_child import child, lose_session

pytestmark = pytest.mark.slow

__all__ = ["child"]


class Outage:
    """Refuses the project's connections, until errbacks have waited for ``length`` seconds."""

    def __init__(self, child, monkeypatch):
        self.child, self.length, self.waited = child, 0, 0
        db = connections["default"]
        connect = db.get_new_connection

        def refuse_or_connect(parameters):
            if self.waited < self.length:
                raise psycopg.OperationalError("The database system is starting up.")
            return connect(parameters)

        monkeypatch.setitem(vars(db), "get_new_connection", refuse_or_connect)
        clock = SimpleNamespace(monotonic=lambda: time.monotonic() + self.waited, sleep=self.sleep)
        monkeypatch.setattr(inline_errbacks, "time", clock)

    def sleep(self, seconds):
        self.waited += seconds

    def fail_task(self, length, errback, **options):
        def export():
            Group.objects.count()
            lose_session()
            self.length = length
            Group.objects.count()

        def end(*_):
            self.length = 0

        app = self.child.app
        task = declare(app, export, name="export", on_failure=end, **options)
        task.apply_async(link_error=declare(app, errback, name="errback").s())
        self.child.work()
        connection.close()
        assert Operation.objects.get(kind="celery:export").state == "dead"


@pytest.fixture
def outage(child, monkeypatch, settings):
    settings.SEKALI_CLAIM_TTL = 30
    return Outage(child, monkeypatch)


def mark(request, error, traceback):
    Group.objects.create(name="failed")


def is_marked():
    return Group.objects.filter(name="failed").exists()


@pytest.mark.parametrize("block", [nullcontext, transaction.atomic])
@pytest.mark.parametrize("length", [0, 8])
def test_the_first_query_waits_and_the_errback_runs_once(outage, length, block):
    mails = []

    def mail_and_mark(request, error, traceback):
        mails.append(outage.waited)
        with block():
            mark(request, error, traceback)

    outage.fail_task(length, mail_and_mark)
    assert (mails, is_marked(), outage.waited) == ([0], True, length)


def test_without_the_wait_the_write_is_lost(outage, monkeypatch):
    monkeypatch.setattr(inline_errbacks, "waiting_for_database", nullcontext)
    outage.fail_task(8, mark)
    assert not is_marked()


def test_an_errback_that_only_calls_a_task_does_not_wait(outage):
    page = declare(outage.child.app, lambda: None, name="page")
    outage.fail_task(8, lambda _request, _error, _traceback: page.delay())
    assert (outage.waited, Operation.objects.filter(kind="celery:page").count()) == (0, 1)


@pytest.mark.parametrize(("seconds_left", "longest"), [(3600, 30), (10, 5)])
def test_the_wait_ends_before_the_claim_and_the_time_limit(
    outage, monkeypatch, seconds_left, longest
):
    monkeypatch.setattr(inline_errbacks.own_connection, "seconds_left", lambda: seconds_left)
    outage.fail_task(3600, mark)
    assert (0 < outage.waited <= longest, is_marked()) == (True, False)
