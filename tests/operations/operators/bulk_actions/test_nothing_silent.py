"""Pasted ids, repeated filters, used keys and outdated replays never fail without a word."""

import json
import uuid

import pytest
from django.core.management import CommandError
from django.db import connection
from django.test.utils import CaptureQueriesContext

from operations import Handle, operation, testing
from operations.models import DeadLetter, Operation, ReplayRun
from operations.operators.dead_letters import newer_calls
from tests.lab.commands import command as manage
from tests.lab.durable.console_tasks import CANCEL, push, set_seats
from tests.operations.operators.dead_letters.pages import read

__all__ = ["push"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks")]
REPLAY = "sekali", "dead-letters", "replay", "--all"


@pytest.fixture
def letter(push):
    push.delay(1, 2)
    push.delay(1, 5)
    testing.drain(raise_errors=False)
    return DeadLetter.objects.get().pk


@pytest.mark.quick
def test_every_preview_of_a_replay_names_the_newer_call(push, letter, admin_client):
    push.delay(2, 50), push.delay(1, 0)
    testing.drain()
    assert "newer" not in manage(*REPLAY, "--dry-run")
    newer = Handle(push.delay(1, 50).id)
    testing.drain()
    as_json = manage(*REPLAY, "--dry-run", "--json")
    assert not json.loads(as_json)["skipped"]
    for text in (
        as_json,
        manage(*REPLAY, "--dry-run"),
        manage(
            "sekali", "calls", "bulk-run-again", "shop.push", "--state=dead", "--where=account=1"
        ),
        manage(
            "sekali", "dead-letters", "edit", letter, "--set=seats=6", "--reason=Fix", "--dry-run"
        ),
        read(admin_client, "/admin/operations/deadletter/decide/?action=replay"),
        read(admin_client, f"/admin/operations/deadletter/{letter}/edit/"),
        manage(*REPLAY),
    ):
        assert f"shop.push {newer.id} after dead letter {letter}" in text


def test_the_admin_uses_the_words_of_the_manual_and_json_keeps_its_own(push, letter, admin_client):
    page = read(admin_client, "/admin/operations/deadletter/decide/?action=replay")
    assert f"<h1>Replay dead letter {letter}</h1>" in page
    manage("sekali", "tasks", "pause", "shop.push", "--reason=Deploy")
    id = Handle(push.delay(2, 1).id).id
    assert "its task is paused" in read(admin_client, f"/admin/operations/operation/{id}/change/")
    assert "its kind is paused" in manage("sekali", "calls", "show", id, "--json")


def test_further_newer_calls_are_counted(push, letter, monkeypatch):
    push.delay(1, 5), push.delay(1, 50), push.delay(1, 5)
    testing.drain(raise_errors=False)
    monkeypatch.setattr(newer_calls, "NAMED", 1)
    assert f"dead letter {letter}, and 1 more." in manage(*REPLAY, "--dry-run")


def test_a_search_for_newer_calls_that_times_out_says_so(letter, monkeypatch):
    monkeypatch.setattr(newer_calls, "SEARCH_TIME", 200)
    monkeypatch.setattr(newer_calls, "_NEWER", "SELECT pg_sleep(60) FROM ({letters}) AS a LIMIT %s")
    assert "took too long" in manage(*REPLAY, "--dry-run")


def test_bulk_actions_take_a_rate_as_the_option_spells_it(letter):
    manage("sekali", "dead-letters", "replay", f"{letter},\r\n{letter + 1} ", "--rate=120/m")
    run = ReplayRun.objects.get()
    assert run.rate == 2
    manage("sekali", "bulk-actions", "rate", run.pk, "--rate=5/s")
    assert ReplayRun.objects.get().rate == 5
    assert "1 match" in manage(
        "sekali", "calls", "bulk-run-again", "*", "--state=dead", "--rate=5/s"
    )


@pytest.mark.parametrize(
    ("seats", "state"), {0: "failed", 5: "dead", 7: "cancelled", 9: ""}.items()
)
def test_a_key_whose_call_did_not_succeed_warns(push, seats, state, caplog):
    job = operation("crm.push")(set_seats).using(key="k")

    def send():
        return Handle(push.apply_async([1, seats], key="k").id), job.enqueue(1, seats)

    calls = send()
    assert calls == send()
    for call in calls if state == "cancelled" else ():
        call.cancel()
    testing.drain(skip_waits=True, raise_errors=False)
    assert send() == calls
    told = [(each.task, each.state) for each in caplog.records if "key_already" in each.message]
    assert told == ([("shop.push", state), ("crm.push", state)] if state else [])


@pytest.mark.parametrize("separator", [",", ", ", " ", "\r\n"])
def test_pasted_ids_are_found_with_one_query(push, separator):
    spared = push.delay(1, 1).id
    gone = str(uuid.uuid4())
    ids = [push.delay(1, 1).id, push.apply_async([1, 1], task_id="mine").id, gone]
    with CaptureQueriesContext(connection) as queries:
        said = manage(*CANCEL, f"--id={separator.join(ids)}{separator}")
    assert said == f"{gone}: No such call is waiting.\nCancelled calls: 2.\n"
    assert sum(f"'{gone}'" in each["sql"] for each in queries) == 1
    assert Operation.objects.get(state="pending").task_id == spared


def test_separators_alone_select_nothing(push):
    with pytest.raises(CommandError, match="Enter a value"):
        manage(*CANCEL, "--id= ,")
    with pytest.raises(CommandError, match="id: "):
        manage("sekali", "dead-letters", "replay", " ,", "--task=shop.push")


def test_a_filter_rejects_a_second_value(push):
    for command, filters in {
        "sekali calls bulk-run-again": "queue tenant state since until cancelled-by",
        "sekali dead-letters replay": "queue task cause",
        "sekali tasks pause": "queue deployment",
    }.items():
        for name in filters.split():
            with pytest.raises(CommandError, match=f"--{name}: Use this filter only once"):
                manage(*command.split(), f"--{name}=1", f"--{name}=2")
    push.delay(1, 1)
    assert "calls: 1" in manage("sekali", "calls", "list", "--queue=celery", "--queue=celery")


@pytest.mark.parametrize(("seats", "advice"), [(5, "Replay its dead letter"), (0, "Use a new key")])
def test_only_the_key_of_a_dead_call_advises_a_replay(push, caplog, seats, advice):
    for _ in range(2):
        push.apply_async([1, seats], key="seats")
        testing.drain(raise_errors=False)
    (warning,) = (each for each in caplog.records if "key_already_used" in each.getMessage())
    assert advice in warning.reason
