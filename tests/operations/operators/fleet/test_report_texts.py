"""The words and figures of reports mean what a reader takes them for."""

import json
from contextlib import suppress
from io import StringIO
from types import SimpleNamespace

import pytest
from celery import Celery
from celery.concurrency.gevent import TaskPool
from django.core.management import call_command

from operations.celery import checks
from operations.celery.main.membership import Membership
from operations.models import Operation
from operations.operators.diagnostics.doctor.kinds import examine_kinds
from operations.store.ending import announcements
from operations.store.ending.ending_types import Done, Retry
from operations.store.ending.settlement import settle
from tests.operations.operators.dead_letters.dead import failure
from tests.operations.store.steps import RETENTION, claim

pytestmark = pytest.mark.slow


def command(*arguments):
    with suppress(SystemExit):  # no worker runs, so doctor fails
        call_command(*arguments, stdout=(output := StringIO()))
    return output.getvalue()


def attempt(call, ending):
    settle(claim(call.pk, call.kind).row, ending, retention=RETENTION)
    call.refresh_from_db()


def test_the_list_of_tasks_counts_scheduled_and_suspended_calls(mail_task):
    def line():
        (found,) = (
            each for each in command("sekali", "tasks", "list").splitlines() if "shop.mail" in each
        )
        return found

    mail_task.delay()
    assert "\t1 pending, 0 running" in line()
    ids = [mail_task.apply_async(countdown=3600).id for _ in range(3)]
    assert "\t1 pending, 3 scheduled, 0 running" in line()
    Operation.objects.filter(pk=ids[0]).update(waiting={"type": "sleep"})
    assert "\t1 pending, 2 scheduled, 1 waiting in a step, 0 running" in line()
    listed = json.loads(command("sekali", "tasks", "list", "--json"))
    assert [each["pending"] for each in listed if "shop.mail" in each["kind"]] == [1]


@pytest.mark.parametrize("has_run", [False, True])
@pytest.mark.parametrize(
    ("code", "never_began"), [("expired", "did not start"), ("revoked", "before it began")]
)
def test_a_call_that_has_run_is_not_said_never_to_have_begun(mail_task, has_run, code, never_began):
    call = Operation.objects.get(pk=mail_task.delay().id)
    if has_run:
        attempt(call, Retry(failure(), delay=0))
    announcements.revoke(
        call.pk, epoch=call.epoch or 0, claimed_by="w/1", expired=code == "expired"
    )
    call.refresh_from_db()
    assert (call.state, call.error["category"]) == ("cancelled", code)
    assert (never_began in call.error["detail"]) != has_run
    assert ("before its next attempt" in call.error["detail"]) == has_run


@pytest.mark.usefixtures("locks", "cache_server")
def test_only_the_json_of_doctor_names_a_check_that_has_found_nothing(mail_task):
    assert "time limits" not in command("doctor")
    assert json.loads(command("doctor", "--json"))["time limits"] == []


def test_a_task_whose_retries_have_succeeded_has_recovered(mail_task, admin_client):
    def health():
        (found,) = (each for each in examine_kinds() if "shop.mail" in each.status.kind)
        return found.error_rate, found.has_recovered

    first, second = (Operation.objects.get(pk=mail_task.delay().id) for _ in range(2))
    attempt(first, Done(None))
    assert health() == ("0.0%", False)
    attempt(second, Retry(failure(), delay=0))
    assert health() == ("50.0%", False)
    attempt(second, Done(None))
    assert health() == ("33.3%", True)
    assert ">recovered<" in admin_client.get("/admin/operations/overview/").text


def test_an_idle_gevent_worker_offers_its_concurrency(monkeypatch):
    monkeypatch.setattr(TaskPool, "num_processes", 0)  # as on Celery 5.6
    worker = SimpleNamespace(pool=TaskPool(50), consumer=SimpleNamespace(connection=None))
    assert Membership(worker)._offer(worker).capacity == 50


@pytest.mark.parametrize("is_fallback", [False, True])
def test_celerys_replaced_fallback_is_not_an_application_of_the_project(durable_app, is_fallback):
    name = "default" if is_fallback else "second"
    with Celery(name, broker=durable_app.conf.broker_url, fixups=[], set_as_current=False):
        warned = [each for each in checks.check_applications() if repr(name) in each.msg]
    assert bool(warned) != is_fallback
