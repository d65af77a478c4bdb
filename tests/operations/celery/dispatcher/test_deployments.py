"""Whose a call is, and what a dispatcher does with the calls of others. No worker runs here."""

import uuid
from dataclasses import replace
from datetime import timedelta
from io import StringIO
from unittest import mock

import pytest
from celery import Celery
from django.core.management import CommandError, call_command
from django.db import connections
from django.db.models.functions import Now

from operations.celery.calls import addresses, receipts
from operations.celery.calls.publishing import Ticket
from operations.celery.dispatcher import dispatching
from operations.models import AuditEntry, Node, Operation
from operations.operators.diagnostics.doctor.kinds import check_unknown_kinds
from operations.store.accepting import deployments
from operations.store.ending import rescue
from operations.store.waiting import expiry, outbox, unknown_kinds
from tests.lab.durable.echo_app import app, echo, make_overdue, resend, take

pytestmark = pytest.mark.slow

__all__ = ["app", "echo"]


def address(url, **options):
    with Celery(set_as_current=False, fixups=[]) as app:
        app.conf.update(broker_url=url, broker_transport_options=options)
        return addresses.address_of(app)


def sekali(*arguments):
    call_command("sekali", *arguments, stdout=(output := StringIO()))
    return output.getvalue()


def test_an_address_has_what_tells_brokers_apart_and_nothing_else():
    assert address("redis://") == address("rediss://:pw@127.0.0.1/0") == "redis://localhost:6379/0"
    assert address("pyamqp://me:pw@b//;amqp://a") == "amqp://a:5672;amqp://b:5672"
    assert address(["amqp://a", "amqp://b"]) == "amqp://a:5672;amqp://b:5672"
    assert address("amqp://a/staging") == "amqp://a:5672/staging"
    assert address("redis://a/1", global_keyprefix="x") == "redis://a:6379/1 global_keyprefix=x"
    assert address("sqs://key:se/cret@", region="eu-west-1") == "sqs:// region=eu-west-1"
    queues = {"added": {"url": "b"}, "celery": {"url": "a", "secret_access_key": "secret"}}
    assert address("sqs://", predefined_queues=queues) == "sqs:// queue=a"


@pytest.mark.parametrize(("deployment", "count"), [("theirs", 0), ("ours", 1), (None, 1)])
def test_each_step_leaves_the_calls_of_others_alone(app, echo, settings, deployment, count):
    settings.SEKALI_DEPLOYMENT, settings.SEKALI_DEFER_LIMIT = "ours", 0
    rows, earlier = Operation.objects, Now() - timedelta(seconds=1)
    echo.apply_async(countdown=600)
    rows.update(deployment=deployment, not_before=earlier, due_at=earlier)
    assert [each.waiting for each in deployments.foreign()] == [1] * (1 - count)
    assert len(outbox.end_delays(10)) == count
    rows.update(asleep=False)
    dispatching.step()
    assert len(take(app)) == count
    make_overdue()
    assert resend() == count
    rows.update(expires_at=earlier)
    assert expiry.expire() == count
    echo.delay()
    rows.update(deployment=deployment, kind="celery:unknown")
    rows.update(sent_at=None)
    assert unknown_kinds.expire() + unknown_kinds.expire() == 0
    assert len(unknown_kinds.waiting()) == count
    assert [each.runbook for each in check_unknown_kinds()] == ["unclaimed-calls"] * count


@pytest.mark.quick
@pytest.mark.parametrize(("deployment", "count"), [("theirs", 0), ("ours", 1)])
def test_the_claims_and_endings_of_others_are_left_alone(app, echo, settings, deployment, count):
    settings.SEKALI_DEPLOYMENT = "ours"
    for owner in (deployment, "theirs"):
        echo.delay(owner)
        claim = {"state": "running", "epoch": 1, "claimed_by": "lost", "started_at": Now()}
        Operation.objects.filter(state="pending").update(deployment=owner, due_at=Now(), **claim)
    assert rescue.any_expired() == count
    assert len(rescue.rescue_expired()[0]) == count
    Operation.objects.update(state="cancelled", due_at=None, finished_at=Now(), sent_at=None)
    dispatching.step()
    assert Operation.objects.filter(announced=True).count() == count


def test_the_backlog_of_others_does_not_stand_before_our_calls(app, echo, monkeypatch):
    monkeypatch.setattr(dispatching, "BATCH", 1)
    monkeypatch.setattr("operations.store.claiming.next_up.PAGE", 1)
    echo.delay()
    Operation.objects.update(deployment="theirs")
    ours = echo.delay()
    take(app)
    Operation.objects.update(sent_at=None, due_at=Now())
    dispatching.step()
    assert [each.headers["id"] for each in take(app)] == [ours.id]


@pytest.mark.quick
def test_a_named_deployment_keeps_its_calls_on_a_new_broker(app, echo, settings, locks):
    echo.delay("unnamed")
    settings.SEKALI_DEPLOYMENT = "production"
    named = echo.delay()
    app.conf.broker_url = locks.url
    make_overdue()
    resend()
    assert [each.headers["id"] for each in take(app)] == [named.id]


def test_a_received_message_makes_two_names_one_deployment(app, echo, settings):
    settings.SEKALI_DEPLOYMENT, settings.SEKALI_LOST_MESSAGE_INTERVAL = "web", 0
    echo.delay()
    ticket = Ticket.read(take(app)[0].headers)
    settings.SEKALI_DEPLOYMENT = "workers"
    receipts.note(ticket)
    receipts.note(replace(ticket, id=uuid.uuid4(), deployment="of another database"))
    receipts.write(app)
    assert deployments.foreign() == []
    assert deployments.served() == ["web", "workers"]
    settings.SEKALI_DEPLOYMENT = "a restored copy"
    assert deployments.foreign() == [("web", 1)]


@pytest.mark.quick
@pytest.mark.parametrize("role", ["celery_worker", "beat"])
def test_adopting_takes_one_deployment_and_is_audited(app, echo, role):
    for name in ("old", "blue"):
        echo.delay(name)
        Operation.objects.filter(deployment=deployments.name()).update(deployment=name)
    take(app)
    with pytest.raises(CommandError, match="--reason"):
        sekali("calls", "adopt")
    for name in (), ("misspelt",):
        with pytest.raises(CommandError, match="Choose from: 'blue', 'old'"):
            sekali("calls", "adopt", *name, "--reason=Moved")
    times = {"started_at": Now(), "seen_at": Now() + timedelta(hours=1)}
    Node.objects.create(id=uuid.uuid4(), role=role, deployment="blue", **times)
    assert sekali("calls", "adopt", "--reason=Moved") == "Adopted calls of 'old': 1.\n"
    dispatching.step()
    assert [each.decode()[0] for each in take(app)] == [["old"]]
    entry = AuditEntry.objects.get()
    assert (entry.subject, entry.reason, entry.after["calls"]) == ("deployment:old", "Moved", 1)
    with pytest.raises(CommandError, match="it is running"):
        sekali("calls", "adopt", "--reason=Moved")
    sekali("calls", "adopt", "blue", "--reason=Moved")
    assert deployments.foreign() == []


def test_without_a_place_for_its_calls_no_task_is_called_durable(echo):
    assert "echo: durable" in sekali("tasks", "describe")
    with mock.patch.multiple(connections["default"], vendor="mysql", display_name="MySQL"):
        assert "\n0 of " in (output := sekali("tasks", "describe"))
        assert "not PostgreSQL, but MySQL" in output
        with pytest.raises(CommandError, match="No calls are stored"):
            sekali("calls", "list")
