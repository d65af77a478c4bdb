"""The worker that loses a call, its rescuer and the next worker may each have other code."""

from io import StringIO

import pytest
from django.core.management import call_command

from operations import testing
from operations.celery.calls.publishing import Ticket
from operations.celery.main.requests import _for_worker
from operations.celery.tasks import declaration
from operations.definitions import registry
from operations.models import DeadLetter, Operation
from operations.store.claiming import claims
from operations.store.ending import rescue
from tests.lab.durable import declare
from tests.operations.store.steps import expire

pytestmark = [pytest.mark.slow, pytest.mark.django_db]


@pytest.fixture
def pay(durable_app):
    return declare(durable_app, lambda: "paid", name="pay", sekali={"rerun_lost": True})


def deploy(task, allows):
    task.sekali = {"rerun_lost": allows}
    declaration.declare(task)


def store(task):
    task.delay()
    return Operation.objects.get().id


def claim(task, hostname="celery@app-1"):
    """Store a call, and claim it under the name that the main process of a worker chooses."""
    id = store(task)
    ticket = _for_worker(Ticket(id, 0.0, 0, "celery"), {"task": task.name}, hostname)
    return claims.claim(id, ticket.kind, claimed_by=ticket.claimed_by, fifo=False)


def lose(row):
    expire(row.id)
    rescue.rescue_expired()
    return Operation.objects.get().state


@pytest.mark.parametrize("ran", [True, False])
@pytest.mark.parametrize("notices", [True, False])
@pytest.mark.parametrize("repeats", [True, False])
def test_a_call_runs_again_only_if_both_workers_allow_it(pay, ran, notices, repeats):
    deploy(pay, ran)
    row = claim(pay)
    deploy(pay, notices)
    lose(row)
    deploy(pay, repeats)
    testing.drain(raise_errors=False)
    assert Operation.objects.get().state == ("done" if ran and repeats else "dead")
    assert all("rerun_lost" in letter.message for letter in DeadLetter.objects.all())


@pytest.mark.parametrize(("ran", "state"), [(True, "pending"), (False, "dead")])
def test_the_rescuer_need_not_know_the_task(pay, ran, state):
    deploy(pay, ran)
    row = claim(pay)
    del registry._kinds[row.kind]
    assert lose(row) == state


@pytest.mark.parametrize("host", ["celery@app.once", "celery@app.rerun"])
@pytest.mark.parametrize(("notices", "state"), [(True, "pending"), (False, "dead")])
def test_the_rescuers_own_code_judges_an_earlier_releases_claim(pay, host, notices, state):
    deploy(pay, notices)
    id = store(pay)
    assert lose(claims.claim(id, "celery:pay", claimed_by=f"{host}/7#0a1b", fifo=False)) == state


@pytest.mark.parametrize("end", [rescue.rescue_claims_of, rescue.end_stopped_claims_of])
@pytest.mark.parametrize(("ran", "state"), [(True, "pending"), (False, "dead")])
def test_the_main_process_still_finds_its_childs_claim(pay, end, ran, state):
    deploy(pay, ran)
    end(claim(pay, hostname="h" * 300).claimed_by)
    assert Operation.objects.get().state == state


def test_operators_see_the_worker_without_the_suffix(pay):
    row = claim(pay)
    assert row.claimed_by.endswith(".rerun")

    def shown():
        call_command("sekali", "calls", "show", str(row.id), stdout=(out := StringIO()))
        return out.getvalue()

    running = shown()
    lose(row)
    for text in running, shown():
        assert "celery@app-1 (main process" in text
        assert ".rerun" not in text
