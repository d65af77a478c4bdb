"""Calls that wait for a rate key or behind a retry are counted and reported."""

import json
from datetime import timedelta

import pytest
from django.core.management import CommandError, call_command
from django.db.models.functions import Now

from operations import operation
from operations.models import KindControl, Operation
from operations.store.ending import settlement
from operations.store.ending.ending_types import Done, Retry
from tests.operations.operators.dead_letters.pages import read
from tests.operations.operators.fleet.examining import findings
from tests.operations.operators.fleet.notifying import _healthy_project, notify, subjects
from tests.operations.store.steps import FAILURE, RETENTION, pull

__all__ = ["_healthy_project"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("locks")]
KIND = "crm.push"
PAGE = f"/admin/operations/kindcontrol/{KIND}/change/"


def enqueue(accounts, **options):
    @operation(KIND, **options)
    def push(account: str) -> None: ...

    return [push.enqueue(account) for account in accounts]


def work(ending):
    while claimed := pull(KIND):
        settlement.settle(claimed, ending, retention=RETENTION)


def make_due_for(minutes):
    behind = Operation.objects.filter(kind=KIND, parked=True)
    assert behind.update(not_before=Now() - timedelta(minutes=minutes))


@pytest.fixture
def stalled():
    calls = enqueue(["ann-4711", "bob"] * 3, resource="account:{account}", order="fifo")
    work(Retry(FAILURE, 600))
    make_due_for(61)
    return calls


def test_pages_and_commands_count_the_calls_that_wait_for_a_rate_key(admin_client, capsys):
    enqueue("aaaab", rate="1/h", rate_key="{account}")
    assert "rate_key" not in read(admin_client, PAGE)
    work(Done(None))
    page = read(admin_client, PAGE)
    assert "Waiting for a rate_key</a></dt><dd>3<" in page
    assert "declared rate 1/h for each key" in page
    assert "3 waiting for a rate_key" in read(admin_client, "/admin/operations/overview/")
    call_command("sekali", "tasks", "list")
    assert "1/h for each key, 3 waiting for a rate_key" in capsys.readouterr().out
    call_command("sekali", "tasks", "list", "--json")
    (shown,) = (each for each in json.loads(capsys.readouterr().out) if each["kind"] == KIND)
    assert (shown["pending"], shown["throttled"]) == (0, 3)


def test_doctor_knows_that_throttled_calls_have_not_ended():
    enqueue("aaa", rate="1/h", rate_key="{account}")
    work(Retry(FAILURE, 0))
    (finding,) = findings("operations")
    assert "wait for their rate_key: 3" in finding.problem
    assert "have ended" not in finding.action


@pytest.mark.parametrize("declared", ["20/h", ""])
def test_a_limit_names_the_declared_rate(declared, admin_client, capsys):
    enqueue("", rate=declared)
    warning = "20/h, which still applies"
    call_command("sekali", "tasks", "limit", KIND, "--rate=5", "--reason=Quota")
    assert (warning in capsys.readouterr().err) == bool(declared)
    page = admin_client.post(PAGE, {"accepting": "on", "rate": "6", "reason": "Quota"}, follow=True)
    assert (warning in page.text) == bool(declared)


def test_a_limit_takes_a_rate_as_the_option_spells_it():
    enqueue("")
    for text, rate in {"5/s": 5, "120/m": 2, "1/2s": 0.5, "3": 3, "none": None}.items():
        call_command("sekali", "tasks", "limit", KIND, f"--rate={text}", "--reason=Quota")
        assert KindControl.objects.get(kind=KIND).rate == rate
    with pytest.raises(CommandError, match="such as 5/s"):
        call_command("sekali", "tasks", "limit", KIND, "--rate=5/week", "--reason=Quota")


@pytest.mark.quick
def test_calls_behind_a_retry_are_told_once_for_their_task(stalled, mailoutbox):
    make_due_for(30)
    notify()
    assert not any("retrying" in mail.body for mail in mailoutbox)
    mailoutbox.clear()
    make_due_for(61)
    notify(), notify()
    assert subjects(mailoutbox) == [f"Calls of {KIND} wait behind a retrying call"]
    assert "2 resources" in mailoutbox[0].body
    assert "ann-4711" not in mailoutbox[0].body
    call_command(
        "sekali", "calls", "bulk-cancel", KIND, "--operations", "--state=retrying", "--reason=Bad"
    )
    assert not findings("stalled calls")


def test_the_stall_lasts_while_the_retry_runs(stalled):
    Operation.objects.filter(attempts=1).update(not_before=Now(), due_at=Now())
    assert all([pull(KIND), pull(KIND)])
    assert "2 resources" in findings("stalled calls")[0].problem


def test_a_pause_is_no_stall(stalled):
    call_command("sekali", "tasks", "pause", KIND, "--reason=Deploy")
    assert not findings("stalled calls")


def test_a_first_attempt_is_no_stall():
    enqueue("aa", resource="account:{account}", order="fifo")
    assert pull(KIND)
    assert not pull(KIND)
    make_due_for(61)
    assert not findings("stalled calls")
