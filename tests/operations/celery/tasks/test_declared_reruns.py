"""By default, a lost call runs again only if its task allows that."""

import json
from io import StringIO
from unittest.mock import Mock

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command

from inventory import tasks as inventory
from operations import testing
from operations.celery import make_durable
from operations.celery.calls.publishing import Ticket
from operations.celery.main.requests import _for_worker
from operations.celery.tasks import declaration, durability
from operations.models import DeadLetter, Operation
from operations.running.attempts import repeats
from operations.store.claiming import claims
from operations.store.ending import rescue
from operations.store.ending.deferral import DEADLOCK
from purchases.tasks import handle_stripe_event
from tests.lab.durable import declare
from tests.lab.durable.worker_child import child, claim, replay
from tests.operations.operators.dead_letters.command_line import command

pytestmark = pytest.mark.slow

__all__ = ["child"]


@pytest.fixture
def app(durable_app):
    return durable_app


@pytest.mark.parametrize(
    ("default", "options", "state"),
    [
        ({}, {}, "dead"),
        ({}, {"sekali": {"rerun_lost": True}}, "done"),
        ({}, {"acks_late": True}, "dead"),
        ({"rerun_lost": True}, {}, "done"),
        ({"rerun_lost": True}, {"sekali": {"rerun_lost": False}}, "dead"),
    ],
)
def test_a_loop_takes_the_rule_of_its_task(db, durable_app, default, options, state):
    make_durable(durable_app, **default)
    task = declare(durable_app, lambda: None, name="pay", **options)
    declaration.kind_of(task)
    task.chunks([(), ()], 2).delay()
    row = Operation.objects.get()
    headers = {"task": "celery.starmap"}
    ticket = _for_worker(Ticket(row.id, 0.0, 0, "celery"), headers, "gone", row.payload["kwargs"])
    assert claims.claim(row.id, row.kind, claimed_by=ticket.claimed_by, fifo=False)
    rescue.rescue_claims_of(ticket.claimed_by)
    testing.drain()
    assert Operation.objects.get().state == state


def listed(*options):
    call_command("sekali", "tasks", "describe", *options, stdout=(out := StringIO()))
    return out.getvalue()


@pytest.mark.parametrize("end", [rescue.rescue_claims_of, rescue.end_stopped_claims_of])
@pytest.mark.parametrize(
    ("options", "reruns", "why"),
    [
        pytest.param({}, False, "no rerun is declared", marks=pytest.mark.quick),
        ({"autoretry_for": (Exception,)}, False, "no rerun is declared"),
        ({"acks_late": True, "sekali": {"rerun_lost": False}}, False, "its own rerun_lost=False"),
        ({"sekali": {"rerun_lost": True}}, True, "its own rerun_lost=True"),
        ({"sekali": {"atomic": True}}, True, "atomic"),
        ({"sekali": {"steps": True}}, True, "steps"),
        ({"acks_late": True}, True, "acks_late, only where plain Celery would"),
        ({"acks_late": True, "sekali": {"atomic": True}}, True, "atomic"),
        ({"retry_on_worker_lost": True}, True, "retry_on_worker_lost"),
    ],
)
def test_a_lost_call_ends_as_the_list_of_tasks_says(db, app, end, options, reruns, why):
    declare(app, lambda: None, name="pay", **options).delay()
    claim()
    end("gone")
    testing.drain()
    assert Operation.objects.get().state == ("done" if reruns else "dead")
    outcome = "runs again" if reruns else "dead letter"
    assert f"pay: durable, queue celery; after a lost worker: {outcome} ({why})" in listed()
    (task,) = (each for each in json.loads(listed("--json")) if each["name"] == "pay")
    assert (task["rerun_lost"], task["rerun_lost_reason"]) == (reruns, why)


@pytest.mark.parametrize(("own", "state"), [({}, "pending"), ({"acks_late": False}, "dead")])
def test_the_applications_acks_late_counts(db, app, own, state):
    app.conf.task_acks_late = True
    declare(app, lambda: None, name="pay", **own).delay()
    claim()
    rescue.rescue_claims_of("gone")
    assert Operation.objects.get().state == state


@pytest.mark.parametrize(
    ("chosen", "state"), [(True, "pending"), ("declared", "dead"), (False, "dead")]
)
def test_the_application_can_choose_for_all_tasks(db, app, chosen, state):
    make_durable(app, rerun_lost=chosen)
    declare(app, lambda: None, name="pay").delay()
    claim()
    rescue.rescue_claims_of("gone")
    assert Operation.objects.get().state == state


@pytest.mark.parametrize(("own", "is_granted"), [({}, False), ({"rerun_lost": True}, True)])
def test_acks_late_allows_no_repeat_after_a_deadlock(db, app, own, is_granted):
    task = declare(app, lambda: None, name="pay", acks_late=True, sekali=own)
    attempt = Mock(kind=declaration.kind_of(task), row=Mock(undone_by=[]), details={})
    assert repeats.grant(attempt, DEADLOCK) == is_granted


def test_celerys_loops_are_not_declared_but_the_shops_tasks_are(app):
    shop = [task.name for task in (handle_stripe_event, inventory.restock)]
    safe = ["celery.chord_unlock", "celery.accumulate", "celery.backend_cleanup", *shop]
    for name in (*safe, "celery.map", "celery.starmap"):
        assert durability.rerun_after_loss(app.tasks[name])[0] == (name in safe), name


@pytest.mark.parametrize("rescuer_knows_task", [True, False])
def test_the_letter_says_how_to_allow_a_rerun(db, app, monkeypatch, rescuer_knows_task):
    declare(app, lambda: "paid", name="pay").delay()
    claim()
    if not rescuer_knows_task:
        monkeypatch.setattr(rescue, "_final_kinds", list)
    rescue.rescue_claims_of("gone")
    testing.drain(raise_errors=False)
    assert 'sekali={"rerun_lost": True}' in DeadLetter.objects.get().message
    replay()
    testing.drain()
    assert Operation.objects.get().result == "paid"


def test_a_poison_call_gets_no_such_advice(db, app, settings):
    settings.SEKALI_MAX_LOSSES = 1
    declare(app, lambda: None, name="pay", acks_late=True).delay()
    claim()
    rescue.rescue_claims_of("gone")
    assert "rerun_lost" not in DeadLetter.objects.get().message


@pytest.mark.parametrize("finishes", [True, False])
def test_the_letter_says_that_a_silent_worker_has_finished(app, child, finishes):
    def pay():
        rescue.rescue_claims_of("contract")
        assert finishes

    link = declare(app, lambda: None, name="thank").si()
    declare(app, pay, name="pay").apply_async(link=link, link_error=link)
    child.work()
    shown = command("show", DeadLetter.objects.get(state="open").pk)
    assert ("has finished after all" in shown) == ("The links were sent" in shown) == finishes


def test_other_values_are_rejected(db, app):
    with pytest.raises(TypeError, match='or "declared"'):
        make_durable(app, rerun_lost="declare")
    with pytest.raises(ImproperlyConfigured, match="True or False"):
        declare(app, lambda: None, name="pay", sekali={"rerun_lost": "declared"}).delay()
