"""A warning names its real cause, and an operator can clear it."""

import os
from datetime import timedelta
from unittest import mock

import pytest
from django.db.models.functions import Now
from django.utils import timezone

from locks import Lease
from operations import operation
from operations.definitions import registry
from operations.models import LetterGroup, Node, Operation
from operations.operators.dead_letters import groups
from operations.operators.diagnostics.doctor import examine, work
from operations.operators.diagnostics.figures import queues
from operations.operators.diagnostics.notifications import rounds
from operations.store.accepting import deployments
from operations.store.controls.audit import Author
from operations.store.waiting import unknown_kinds
from tests.lab.durable import declare
from tests.lab.durable.bulk_runs import command
from tests.operations.operators.dead_letters.pages import read
from tests.operations.operators.fleet.notifying import (
    _healthy_project,
    dispatchers_round,
    fail,
    notify,
    subjects,
)

__all__ = ["_healthy_project"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("locks")]
OVERVIEW, QUEUES = "/admin/operations/overview/", "/admin/operations/queue/"


def problems(*checks):
    return [each.problem for _, found in examine(checks) for each in found if not each.advice]


def make_old(**more):
    past = Now() - timedelta(hours=2)
    Operation.objects.update(created_at=past, not_before=past, due_at=past, **more)


@pytest.mark.parametrize("a_worker_has_it", [False, True])
def test_the_call_of_a_removed_task_waits_for_no_worker(a_worker_has_it):
    make_old(sent_at=None)
    del registry._kinds["celery:shop.mail"]
    unknown_kinds.expire()
    if a_worker_has_it:
        tasks = {"shop.mail": {"kind": "celery:shop.mail", "queue": "celery"}}
        Node.objects.update(tasks=tasks, deployment=deployments.name())
    (queue,) = queues.statuses()
    assert (queue.waiting, queue.worker_wait > 0) == (1, a_worker_has_it)
    assert bool(problems("unserved queues")) == a_worker_has_it


def test_queues_lists_a_queue_whose_calls_are_not_due_yet(mail_task, admin_client):
    Operation.objects.update(queue="retries", attempts=1, not_before=Now() + timedelta(hours=1))
    mail_task.apply_async(queue="reminders", countdown=86400)
    page = read(admin_client, QUEUES)
    assert page.count("1 scheduled for later") == 2
    assert "for later, retrying, deferred or held" in page
    assert {"reminders", "retries"} <= set(queues.known())
    assert [queue.name for queue in queues.statuses()] == ["celery"]
    assert not problems("unserved queues")


@pytest.mark.parametrize(("what", "name"), [("shop.*",) * 2, ("--queue=celery", "queue celery")])
def test_a_forgotten_pause_is_told_once(what, name, mailoutbox):
    command("tasks", "pause", what, "--reason=Deploy")
    notify()
    assert not mailoutbox
    make_old()
    notify(), notify()
    assert subjects(mailoutbox) == [f"The pause of {name} has no end"]
    command("tasks", "pause", what, "--for=1h", "--reason=Deploy")
    assert not problems("forgotten pauses")


def test_a_forgotten_pause_of_an_operation_is_one_entry_of_the_overview(admin_client):
    @operation("depot.ship")
    def ship() -> None: ...

    ship.enqueue()
    command("tasks", "pause", "depot.ship", "--reason=Deploy")
    make_old()
    page = read(admin_client, OVERVIEW)
    assert "The pause of depot.ship has no end" in page
    assert "depot.ship is paused" not in page


def test_a_hung_lease_is_told_without_its_key_and_sought_rarely(monkeypatch, mailoutbox):
    with Lease("import:ann-4711", ttl=600):
        (lease,) = work.held_leases()
    held = mock.Mock(wraps=lease, key=lease.key, host="cron", pid=lease.pid, process="", age=3599)
    monkeypatch.setattr(work, "held_leases", listing := mock.Mock(return_value=[held]))
    notify()
    assert not mailoutbox

    held.age = 3601
    listing.reset_mock()
    monkeypatch.setattr(rounds, "_next_lease_check", 0)
    dispatchers_round(), dispatchers_round()
    (mail,) = mailoutbox
    assert listing.call_count == 1
    assert f"Process {os.getpid()} on cron has held a lease" in mail.subject
    assert "ann-4711" not in mail.subject + mail.body
    (problem,) = problems("leases")
    assert problem.startswith(f"Process {os.getpid()} on cron has held import:ann-4711")


def mute(until, note=""):
    groups.count_changes()
    for group in LetterGroup.objects.all():
        groups.look_after(group.pk, Author("ada"), assignee=None, note=note, muted_until=until)


@pytest.mark.parametrize("causes", [1, 7])
def test_a_mute_covers_only_the_tasks_that_its_cause_had(
    mail_task, admin_client, mailoutbox, causes
):
    for cause in range(causes):
        fail(mail_task, cause)
    notify()
    mute(until := timezone.now() + timedelta(days=1))
    fail(mail_task, 0)
    notify()
    assert (problems("causes", "dead letters"), len(mailoutbox)) == ([], 1)
    assert "RuntimeError in shop.mail" not in read(admin_client, OVERVIEW)

    def bill(card): ...

    fail(declare(mail_task.app, bill, name="shop.bill"), 0)
    mute(until.replace(microsecond=0), note="Only the note has changed")
    cause, letters = problems("causes", "dead letters")
    assert cause.startswith("RuntimeError in shop.bill")
    assert letters.startswith("1 dead letter is open")

    LetterGroup.objects.update(muted_until=Now())
    assert "shop.mail" in str(problems("causes"))


def test_the_mute_of_an_earlier_release_only_hides_its_cause_in_the_list(mail_task):
    fail(mail_task, 0)
    groups.count_changes()
    LetterGroup.objects.update(muted_until=Now() + timedelta(days=1))
    assert len(problems("causes", "dead letters")) == 2
