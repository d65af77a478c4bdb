"""A worker receives a message whose call has no row in its database."""

from unittest import mock

import pytest
from django.db import transaction

from operations import DatabaseUnavailable
from operations.celery.caller import inserting
from operations.celery.calls import own_connection
from operations.celery.calls.publishing import Ticket
from operations.celery.dispatcher import dispatching
from operations.celery.main import consuming, missing_rows
from operations.celery.main.verdicts import Verdict
from operations.models import DeadLetter, Operation
from operations.store.ended import dead_letters
from tests.lab.durable.echo_app import app, declare, take, tasks_in
from tests.lab.durable.worker_child import child
from tests.lab.waiting import PATIENCE

__all__ = ["app", "child"]

pytestmark = pytest.mark.usefixtures("own_kinds")


@pytest.fixture
def task(app, broker, settings, monkeypatch):
    monkeypatch.setattr(own_connection, "BRIEF", PATIENCE)  # without a response, any message runs
    settings.SEKALI_DEPLOYMENT = "production"
    app.conf.result_backend = broker.url
    return declare(app, sekali={"atomic": True})


def receive(task, message, how):
    message.delivery_info["redelivered"] = how == "again"
    verdict = consuming._verdict(task, message, mock.Mock())
    if how == "first":  # only the child finds that there is no row
        return missing_rows.store(task, message, Ticket.read(message.headers), is_sent=False)
    return verdict


def send(task, how):
    """Return the message of a call whose row this database lacks."""
    link = task.si("errback")
    if how == "in an outage":
        outage = mock.patch.object(inserting, "insert", side_effect=DatabaseUnavailable)
        with outage, transaction.atomic():
            transaction.on_commit(lambda: task.apply_async(link_error=link))
    else:
        task.apply_async(link_error=link)
    (message,) = take(task.app)
    Operation.objects.all().delete()
    return message


@pytest.mark.parametrize("how", ["first", "again", "in an outage"])
def test_another_deployments_call_runs_only_after_a_replay(app, child, task, settings, how):
    message = send(task, how)
    settings.SEKALI_DEPLOYMENT = "staging"
    assert receive(task, message, how) is not Verdict.RUN
    assert receive(task, message, "again") is Verdict.DROP
    letter = DeadLetter.objects.get()
    assert letter.error_type == "OtherDeployment"
    assert "The deployment 'production' has sent" in letter.message

    dispatching.step()
    assert (app.AsyncResult(message.headers["id"]).state, tasks_in(take(app))) == ("PENDING", [])

    with transaction.atomic():
        assert dead_letters.replay(letter.pk, by=None, reason="It is for this service.")
    child.work()
    assert Operation.objects.get().state == "done"


@pytest.mark.parametrize("how", ["first", "again", "in an outage"])
def test_a_deployments_own_call_runs_although_it_has_no_row(child, task, how):
    receive(task, send(task, how), how)
    assert child.attempt(Operation.objects.get()).state == "done"
    assert not DeadLetter.objects.exists()


def test_any_deployment_stores_and_runs_a_plain_message(task, settings):
    message = send(task, "first")
    message.headers |= {"sekali": None, "eta": None}
    settings.SEKALI_DEPLOYMENT = "staging"
    assert receive(task, message, "plain") is Verdict.RUN
    assert Operation.objects.get().deployment == "staging"
