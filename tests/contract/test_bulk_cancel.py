"""A bulk cancel counts the running calls that it leaves out, and its advice stops them."""

import json
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from html import unescape
from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.db import connection
from django.db.models.functions import Now

from operations.management import run_output
from tests.contract import feature
from tests.lab.commands import command
from tests.lab.jobs import HOUR, change, fresh, hold
from tests.lab.staff import chief
from tests.operations.admin.call_pages import LIST, confirm

pytestmark = pytest.mark.slow

__all__ = ["chief"]

RETRIES = "Retries and dead letters"
LEFT_OUT = "running, and are left out: "
REASON = "--reason=The tenant has left"


@pytest.fixture
def push(jobs):
    @jobs.declare()
    def push(tenant: int) -> None: ...

    return push


def bulk_cancel(jobs):
    words = "sekali", "calls", "bulk-cancel", "contract.push"
    return words if jobs.is_task else (*words, "--operations")


def end_attempt(row):
    return change(row, state="pending", claimed_by="", attempts=1, due_at=Now() + HOUR)


@feature(RETRIES)
def test_the_command_counts_only_running_calls_that_match(jobs, push):
    cancel = (*bulk_cancel(jobs), "--where=tenant=7")
    running, other = (hold(jobs.call(push, tenant)) for tenant in (7, 8))
    change(hold(jobs.call(push, 7)), cancel_requested=True)
    jobs.call(push, 7)
    assert f"{LEFT_OUT}1." in command(*cancel)
    call_command(*cancel, REASON, "--json", stdout=(out := StringIO()), stderr=(err := StringIO()))
    assert json.loads(out.getvalue()) == {"cancelled": 1}
    assert f"{LEFT_OUT}1." in err.getvalue()
    assert not fresh(running).cancel_requested

    for nothing_waits in (cancel, (*bulk_cancel(jobs), f"--id={running.pk}")):
        with pytest.raises(CommandError, match="No such call is waiting"):
            call_command(*nothing_waits, REASON, stderr=(err := StringIO()))
        assert f"{LEFT_OUT}1." in err.getvalue()
    assert LEFT_OUT not in command(*cancel, "--state=running")
    assert LEFT_OUT not in command(*cancel, "--state=unfinished", REASON)
    assert (fresh(running).cancel_requested, fresh(other).cancel_requested) == (True, False)


@feature(RETRIES)
def test_a_call_that_follows_the_advice_does_not_retry(jobs):
    def cancel_elsewhere():
        with closing(connection):
            advice = re.search(r"with (--state) (\w+)", command(*bulk_cancel(jobs))).groups()
            command(*bulk_cancel(jobs), *advice, REASON)

    @jobs.declare(for_task={"autoretry_for": [OSError]})
    def push():
        with ThreadPoolExecutor() as thread:
            thread.submit(cancel_elsewhere).result()
        raise OSError

    row = jobs.attempt(jobs.call(push))
    if row.is_open:
        row = jobs.attempt(change(row, not_before=Now(), due_at=Now(), asleep=False))
    assert (row.state, row.history.filter(error_type="OSError").count()) == ("cancelled", 1)


@feature(RETRIES)
def test_the_advice_holds_when_the_attempt_has_failed_since(jobs, push):
    row = end_attempt(hold(jobs.call(push, 7)))
    done = jobs.attempt(jobs.call(push, 7))
    with pytest.raises(CommandError, match="No such call"):
        command(*bulk_cancel(jobs), "--state=running", REASON)
    said = command(*bulk_cancel(jobs), "--state=unfinished", REASON, "--id", f"{row.pk},{done.pk}")
    assert said == f"{done.pk}: No such call is waiting.\nCancelled calls: 1.\n"
    assert fresh(row).state == "cancelled"


@feature(RETRIES)
def test_calls_that_are_named_by_id_are_only_counted_without_a_reason(jobs, push):
    done = jobs.attempt(jobs.call(push, 7))
    first, second, other = (jobs.call(push, 7) for _ in range(3))
    cancel = (*bulk_cancel(jobs), f"--id={first.pk},{second.pk},{done.pk}")
    said = command(*cancel)
    assert said.startswith(f"{done.pk}: No such call is waiting.\nCalls to cancel: 2.\n")
    assert said.endswith("To go ahead, add a --reason for the audit log.\n")
    assert [str(row.task_id or row.pk) in said for row in (first, second, other)] == [
        True,
        True,
        False,
    ]
    call_command(*cancel, "--json", "--limit=1", stdout=(out := StringIO()), stderr=StringIO())
    assert json.loads(out.getvalue())["count"] == 1
    assert "Calls to cancel: 0." in command(*bulk_cancel(jobs), f"--id={done.pk}")
    assert {fresh(row).state for row in (first, second, other)} == {"pending"}
    assert "Cancelled calls: 2." in command(*cancel, REASON)


@feature(RETRIES)
def test_attempts_that_begin_or_end_during_the_cancel_are_counted(jobs, push, monkeypatch):
    ends, begins, _ = hold(jobs.call(push, 7)), jobs.call(push, 7), jobs.call(push, 7)
    wait_for_end = run_output.wait_for_end

    def meanwhile(*args, **options):
        hold(begins)
        wait_for_end(*args, **options)
        end_attempt(ends)

    monkeypatch.setattr(run_output, "wait_for_end", meanwhile)
    assert f"{LEFT_OUT}2." in command(*bulk_cancel(jobs), REASON)


@feature(RETRIES)
def test_the_advice_holds_for_a_job_that_only_workers_import(jobs, push):
    row = hold(jobs.call(push, 7))
    change(row, kind=f"{row.kind}_elsewhere")
    cancel = [word.replace("push", "push_elsewhere") for word in bulk_cancel(jobs)]
    assert f"{LEFT_OUT}1." in command(*cancel)
    command(*cancel, "--state=unfinished", REASON)
    assert fresh(row).cancel_requested


@feature(RETRIES)
def test_the_admin_counts_running_calls_and_links_to_their_cancel(jobs, push, chief):
    running, other = (hold(jobs.call(push, tenant)) for tenant in (7, 8))
    waiting = jobs.call(push, 7)
    query = f"kind={waiting.kind}&where=tenant%3D7&state=queued"
    form = {"action": "cancel", "_selected_action": waiting.pk, "index": 0}
    assert LEFT_OUT not in chief.post(f"{LIST}?{query}", form).text
    assert f"{LEFT_OUT}1." in chief.post(f"{LIST}?{query}", form | {"select_across": 1}).text

    preview = confirm(chief, f"action=cancel&{query}")
    assert f"{LEFT_OUT}1." in preview
    assert (fresh(waiting).state, fresh(running).cancel_requested) == ("cancelled", False)
    wider = re.search(r'bulk/\?([^"]+)">Cancel every match', preview)[1]
    assert LEFT_OUT not in confirm(chief, unescape(wider))
    assert (fresh(running).cancel_requested, fresh(other).cancel_requested) == (True, False)
