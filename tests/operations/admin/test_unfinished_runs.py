"""What the history, the pages and the figures say about a run that was stopped or killed."""

import json
import re
from types import SimpleNamespace
from unittest import mock

import pytest
from celery.exceptions import Terminated
from celery.worker.request import Request
from django.core.management import call_command
from django.db.models import F

from locks import Lease, LeaseLost
from operations import BadPayload, current_claim
from operations.celery.calls import running
from operations.celery.calls.publishing import Ticket
from operations.celery.main.requests import StoredRequest
from operations.celery.tasks import declaration
from operations.models import Attempt, DeadLetter, Operation
from operations.operators.diagnostics.doctor.kinds import examine_kinds
from operations.operators.diagnostics.figures import kind_history
from operations.store.claiming import claims
from operations.store.ended import dead_letters
from operations.store.ending import rescue
from operations.store.housekeeping import ledger_totals
from tests.lab.durable.applications import _own_applications, durable_app  # noqa: F401
from tests.lab.jobs import (
    fresh,
    jobs,  # noqa: F401
)
from tests.lab.waiting import wait_until
from tests.operations.operators.dead_letters.pages import read

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]
ADMIN = "/admin/operations/"
#: Only what the two kinds do in different code is tried with both.
for_a_task = pytest.mark.parametrize("jobs", ["task"], indirect=True)


@pytest.fixture
def ingest(jobs):  # noqa: F811
    """A job that raises the ``errors`` one by one, and then succeeds."""
    errors = []

    @jobs.declare()
    def ingest():
        if errors:
            raise errors.pop()

    return SimpleNamespace(call=lambda: jobs.call(ingest), run=jobs.attempt, errors=errors)


def begin(*rows):
    for row in rows:
        assert claims.claim(row.id, row.kind, claimed_by=f"old#{row.id}", fifo=False)


def page_of(client, row):
    """Return the number of attempts that a call's page states, and those of its timeline."""
    page = read(client, f"{ADMIN}operation/{row.id}/change/")
    stated = re.search(r"<dt>Attempts</dt><dd>(\d+)", page)
    shown = re.findall(r'Attempt\s+<span class="state state-\w+">(\w+)', page)
    return int(stated[1]) if stated else 0, shown


def health_of(row):
    return next(kind for kind in examine_kinds() if kind.status.kind == row.kind)


def test_an_interrupted_run_is_recorded_and_marked_but_not_counted(ingest, chief, capsys):
    row, ordinary = ingest.call(), ingest.call()
    begin(row)
    rescue.end_stopped_claims_of("old")
    assert "Interrupted" not in read(chief, f"{ADMIN}operation/")  # it is no error of the call
    row, ordinary = ingest.run(row), ingest.run(ordinary)

    assert (row.state, row.attempts, row.losses) == ("done", 1, 0)
    assert page_of(chief, row) == (2, ["interrupted", "done"])
    assert read(chief, f"{ADMIN}operation/").count("after an interrupted attempt") == 1
    for mark in ("after an interrupted attempt", "after a lost attempt"):
        assert list(chief.get(f"{ADMIN}operation/", {"q": mark}).context["cl"].result_list) == [row]
    assert kind_history.recent()[row.kind].errors == 0
    assert ledger_totals.totals()["attempts"] == {
        (row.kind, "revoked", "", ""): 1,
        (row.kind, "done", "", ""): 2,
    }

    call_command("sekali", "calls", "show", str(row.id))
    printed = capsys.readouterr().out
    assert re.findall(r"attempt ended: (\w+)", printed) == ["interrupted", "done"]
    assert "now done. Attempts: 2" in printed
    call_command("sekali", "calls", "show", str(row.id), "--json")
    assert '"attempts": 1' in json.dumps(json.loads(capsys.readouterr().out))


@pytest.mark.quick
@for_a_task
def test_the_list_of_calls_names_an_interrupted_one_on_stderr(ingest, capsys):
    begin(row := ingest.call())
    rescue.end_stopped_claims_of("old")
    ingest.run(row)
    call_command("sekali", "calls", "list", "--state", "done")
    assert " is done after an interrupted attempt." in capsys.readouterr().err


@for_a_task
@pytest.mark.parametrize(("claim", "recorded"), [(None, 0), (mock.sentinel.claim, 1)])
def test_a_child_that_was_only_to_claim_records_nothing(ingest, claim, recorded):
    """After an outage, a child gets a call twice: first for its claim, and then with it."""
    begin(row := ingest.call())
    ticket = Ticket(row.id, sent=0.0, epoch=0, route="celery", claimed_by=f"old#{row.id}")
    celerys = type("Request", (), {"cancel": mock.Mock(), "execute_using_pool": mock.Mock()})
    request = object.__new__(type("Request", (StoredRequest, celerys), {}))
    vars(request).update(ticket=ticket, task=mock.Mock(), _request_dict={}, time_limits=())
    request._submit(None, SimpleNamespace(row=claim))
    request.cancel()
    assert (fresh(row).state, Attempt.objects.count()) == ("pending", recorded)


@for_a_task
def test_a_cold_shutdown_cancels_no_call_while_the_result_backend_is_away(ingest):
    """Unless Celery knows that it has stopped the child, it takes the call for revoked."""
    begin(row := ingest.call())
    task = declaration.tasks[row.kind]
    ticket = Ticket(row.id, sent=0.0, epoch=0, route="celery", claimed_by=f"old#{row.id}")
    message = mock.Mock(headers={"id": str(row.id), "task": task.name}, payload=((), {}, {}))
    message.properties = message.delivery_info = {}
    request = type("Request", (StoredRequest, Request), {})(message, app=task.app, task=task)
    request.ticket, request.time_start = ticket, 1.0
    with mock.patch.object(task.backend, "mark_as_retry", side_effect=ConnectionError):
        request.cancel(mock.Mock())
        request.on_failure(SimpleNamespace(exception=Terminated(15)))
    assert fresh(row).state == "pending"
    assert row.history.get().is_interruption


@pytest.mark.quick
@for_a_task
def test_a_run_that_loses_the_lease_of_its_resource_is_recorded(jobs, locks):  # noqa: F811
    @jobs.declare(resource="stock", for_task={"sekali": {"steps": True}})
    def count_stock():
        claim = running.current.get().claim
        locks.flush()
        assert Lease("stock", ttl=600).acquire()
        with pytest.raises(LeaseLost):
            claim.lease.renew()
        wait_until(claim.lost.is_set)
        current_claim().step("count", int)

    row = jobs.attempt(jobs.call(count_stock))
    assert (row.state, row.attempts, row.losses) == ("pending", 0, 0)
    attempt = row.history.get()
    assert attempt.is_interruption
    assert attempt.message == "Other code took the lease on stock."


def test_a_page_counts_the_attempts_before_a_replay_and_the_one_that_runs(ingest, chief):
    ingest.errors.append(BadPayload("No such file."))
    row = ingest.run(ingest.call())
    assert dead_letters.replay(DeadLetter.objects.get().pk, by=None)
    assert page_of(chief, row) == (1, ["dead"])
    begin(row)
    assert page_of(chief, row) == (2, ["dead", "running"])
    assert fresh(row).attempts == 1


def test_one_kill_makes_no_task_failing_but_a_second_one_does(ingest, chief):
    rows = [ingest.call() for _ in range(3)]
    begin(*rows)
    rescue.rescue_claims_of("old")
    assert ingest.run(rows[0]).state == "done"
    assert "failing" not in health_of(rows[0]).symptoms
    assert "recent attempts" not in read(chief, f"{ADMIN}overview/")

    begin(rows[1])
    rescue.rescue_claims_of("old")
    assert "failing" in health_of(rows[0]).symptoms
    assert "80.0% of the recent attempts" in read(chief, f"{ADMIN}overview/")


@for_a_task
@pytest.mark.parametrize(("timed_out", "losses_before"), [(True, 0), (False, 99)])
def test_a_kill_counts_if_it_is_a_time_out_or_leaves_a_dead_letter(
    ingest, timed_out, losses_before
):
    begin(row := ingest.call())
    Operation.objects.update(losses=F("losses") + losses_before)
    rescue.rescue_claims_of("old", timed_out=timed_out)
    assert "failing" in health_of(row).symptoms


def test_failures_need_attention_only_while_a_call_is_open_or_dead(ingest, chief):
    def needs_attention():
        return "recent attempts" in read(chief, f"{ADMIN}overview/")

    ingest.errors.append(BadPayload("No such file."))
    row = ingest.run(ingest.call())
    assert needs_attention()
    assert dead_letters.replay(DeadLetter.objects.get().pk, by=None)
    assert needs_attention()
    assert ingest.run(row).state == "done"
    assert not needs_attention()
    assert [finding.advice for finding in health_of(row).findings()] == [True]  # for doctor


def test_a_repaired_error_makes_no_task_failing(ingest, chief):
    ingest.errors.append(BadPayload("No such file."))
    row = ingest.run(ingest.call())
    assert dead_letters.replay(DeadLetter.objects.get().pk, by=None)
    assert "state-failing" in read(chief, f"{ADMIN}overview/")
    ingest.run(row)
    ingest.call()
    page = read(chief, f"{ADMIN}overview/")
    assert "state-failing" not in page
    assert "recent attempts" not in page
