"""One filter selects calls in any state, and an action keeps to what its preview has counted."""

import json
import re
from datetime import timedelta

import pytest
from django.core.management import CommandError
from django.db.models.functions import Now

from operations import testing
from operations.admin import bulk_pages
from operations.celery.calls import canvas_position
from operations.models import DeadLetter, Operation, ReplayRun
from operations.operators.bulk_actions import actions, call_filter, letter_filter, plan, stored
from operations.operators.bulk_actions.call_filter import Limits
from operations.operators.bulk_actions.filter_fields import InvalidFilter
from operations.operators.bulk_actions.representation import RunRepresentation
from operations.operators.search import argument_values
from tests.lab.durable.bulk_runs import (
    FAST,
    cancel_the_running_call,
    command,
    deliver,
    down,
    export,
    finish,
    grouped,
    ran,
    states,
    task,
)
from tests.lab.staff import chief, staff
from tests.operations.admin.call_pages import LIST, found, hidden_fields
from tests.operations.operators.dead_letters.dead import advance
from tests.operations.operators.dead_letters.pages import CARE, LETTERS, RUNS, read

__all__ = ["chief", "deliver", "down", "export", "ran", "staff", "task"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks")]


@pytest.fixture
def dead(database, locks, deliver, down):
    """Two dead calls for each customer of each tenant. The event tells them apart."""
    for event, (scope, customer) in enumerate([("acme", 1), ("acme", 2), ("globex", 1)] * 2):
        deliver.apply_async([customer, event], scope=scope)
    testing.drain(raise_errors=False)
    down.clear()


@pytest.mark.usefixtures("dead")
@pytest.mark.parametrize(
    "line",
    ["calls bulk-run-again shop.* --state=dead", "dead-letters replay --task=shop.deliver"],
)
def test_one_customers_dead_calls_run_again_by_either_command(line, ran, chief):
    arguments = *line.split(), "--where=customer_id=1"
    preview = command(*arguments, *["--dry-run"] * line.startswith("dead"))
    assert "4 match" in preview
    assert re.search(r"By tenant: (acme 2, globex 2|globex 2, acme 2)\.", preview)
    command(*arguments, "--tenant=acme", "--limit=1", *FAST)
    assert (finish().succeeded, ran) == (1, [(1, 0)])
    command(*arguments, "--where=event=5", *FAST)
    assert (finish().succeeded, ran) == (1, [(1, 0), (1, 5)])
    assert "customer_id" in read(chief, f"{RUNS}{finish().pk}/change/")
    assert Operation.objects.count() == 6


@pytest.mark.usefixtures("dead")
def test_every_list_and_a_discard_take_the_same_fields(chief):
    query = "kind=shop.deliver&scope=acme&queue=celery&where=customer_id%3D1"
    options = "--tenant=acme", "--queue=celery", "--where=customer_id=1", "--json"
    assert len(json.loads(command("calls", "list", "--state=dead", *options))) == 2
    assert len(json.loads(command("dead-letters", "list", *options))) == 2
    for page in (f"{LIST}?state=dead&{query}", f"{LETTERS}?{query}"):
        assert chief.get(page).context["cl"].result_count == 2
        assert not chief.get(page.replace("=celery", "=other")).context["cl"].result_count
        assert chief.get(page.replace("customer_id", "typo")).status_code == 400
    chief.post(f"{LIST}bulk/?action=discard&state=dead&{query}", CARE)
    assert (finish().succeeded, states()) == (2, ["cancelled", "dead", "dead"] * 2)


@pytest.mark.usefixtures("dead")
def test_whoever_finds_no_failed_call_is_told_of_the_dead_ones(chief, staff, monkeypatch):
    with pytest.raises(CommandError, match=r"2 dead calls match.*--state dead"):
        command(
            "calls", "bulk-run-again", "shop.*", "--state=failed", "--where=customer_id=2", *FAST
        )
    query = "state=failed&where=customer_id%3D2"
    monkeypatch.setattr("operations.admin.call_states.COUNT_TIME", 120_000)
    assert "Dead <span>2<" in read(chief, f"{LIST}?{query}")
    assert "2 more match, but are dead" in read(chief, f"{LIST}bulk/?action=run_again&{query}")
    may_not_replay = staff("view_operation", "view_deadletter", "rerun_operation")
    assert may_not_replay.post(f"{LIST}bulk/?action=run_again&state=dead", CARE).status_code == 403


@pytest.mark.usefixtures("dead")
def test_a_filter_of_too_many_dead_calls_is_refused():
    calls = letter_filter.parse({"where": "customer_id=1"}).calls
    with pytest.raises(InvalidFilter, match="too many"):
        letter_filter.LetterFilter(calls=calls, limits=Limits(rows=3)).letters()


def test_a_cancel_names_the_tenants_and_keeps_to_one(export, chief):
    for scope in ("acme", "acme", "globex"):
        export.apply_async([7], scope=scope)
    assert "By tenant: acme 2, globex 1." in command(
        "calls", "bulk-cancel", "shop.*", "--where=customer_id=7"
    )
    assert "globex" in read(chief, f"{LIST}bulk/?action=cancel")
    assert "tenant" not in command("calls", "bulk-cancel", "shop.*", "--tenant=acme")
    command("calls", "bulk-cancel", "shop.*", "--tenant=acme", "--limit=1", "--reason=r")
    assert states() == ["cancelled", "pending", "pending"]
    command("calls", "bulk-cancel", "shop.*", "--tenant=acme", "--reason=r")
    assert states() == ["cancelled", "cancelled", "pending"]


@pytest.mark.parametrize("is_bound", [True, False])
def test_a_cancel_spares_what_has_come_to_match_since_its_preview(export, chief, is_bound):
    export.apply_async([1], countdown=3600), export.delay(2), export.delay(3)
    url = f"{LIST}bulk/?action=cancel&state=backlog"
    shown = hidden_fields(chief, url)
    Operation.objects.filter(asleep=True).update(asleep=False, not_before=Now(), due_at=Now())
    export.delay(4)
    assert "out of date" in chief.post(f"{url}&scope=other", CARE | shown).text
    chief.post(url, CARE | (shown if is_bound else {}))
    other = "pending" if is_bound else "cancelled"
    assert (finish().skipped, states()) == (0, [other, "cancelled", "cancelled", other])


def test_a_count_that_has_stopped_early_still_spares_later_calls(export, chief, monkeypatch):
    monkeypatch.setattr(bulk_pages, "LIMITS", Limits(rows=1))
    export.delay(1), export.delay(2)
    shown = hidden_fields(chief, url := f"{LIST}bulk/?action=cancel&state=backlog")
    export.delay(3)
    chief.post(url, CARE | shown)
    assert (finish().succeeded, states()) == (2, ["cancelled", "cancelled", "pending"])


def test_an_action_on_all_rows_of_a_short_list_names_them(export, chief):
    export.delay(1)
    all_rows = {"action": "cancel", "_selected_action": found(chief), "select_across": 1}
    selection = chief.post(LIST, all_rows | {"index": 0}).context["selection"]
    assert dict(selection) == {
        "action": "cancel",
        "_selected_action": str(Operation.objects.get().pk),
    }


@pytest.mark.parametrize(
    "url", [f"{LETTERS}decide/?action=discard", f"{LIST}bulk/?action=discard&state=dead"]
)
def test_a_discard_spares_what_has_died_since_its_preview(deliver, chief, url):
    deliver.delay(1), testing.drain(raise_errors=False)
    shown = hidden_fields(chief, url)
    deliver.delay(2), testing.drain(raise_errors=False)
    chief.post(url, CARE | shown)
    assert (finish().succeeded, states()) == (1, ["cancelled", "dead"])


@pytest.mark.parametrize("stop", ["limit", "cancel"])
def test_a_run_that_continues_another_leaves_its_repeats_alone(export, ran, stop):
    for customer in range(4):
        export.delay(customer)
    testing.drain()
    again = "calls", "bulk-run-again", "shop.export", "--state=done"
    if stop == "limit":
        command(*again, *FAST, "--limit=2")
        finish()
    else:
        command(*again, *FAST, "--canary=2")
        command("bulk-actions", "cancel", advance(ReplayRun.objects.get()).pk)
        testing.drain()
    assert ran[4:] == [0, 1]
    assert "2 would be skipped: It is itself a repeat" in command(*again)
    command(*again, *FAST)
    assert (finish().succeeded, ran[4:]) == (2, [0, 1, 2, 3])
    command(*again, *FAST)  # as after a second bug
    assert (finish().succeeded, sorted(ran[8:])) == (4, [0, 1, 2, 3])


def test_a_filter_covers_the_calls_in_loops_and_spares_a_mixed_one(export, task, chief):
    export.chunks([[1], [1], [1], [2]], 2).delay(), export.map([1]).delay(), export.delay(2)
    task("other")(lambda customer_id: customer_id).map([1]).delay()
    assert len(found(chief, kind="shop.export")) == 4
    assert len(found(chief, kind="shop.export", where="customer_id=1")) == 3
    assert grouped("shop.export", "--group-by=customer_id") == {"1": 4, "2": 2}
    cancel = "calls", "bulk-cancel", "shop.export", "--where=customer_id=1"
    assert "1 would be skipped: It is a chunk" in command(*cancel)
    assert command(*cancel, "--reason=r") == "Cancelled calls: 2.\n"
    assert states() == ["cancelled", "pending", "cancelled", "pending", "pending"]
    assert command("calls", "bulk-cancel", "shop.export", "--reason=r") == "Cancelled calls: 2.\n"
    assert states()[-1] == "pending"


def test_a_discard_covers_dead_loops_and_spares_a_mixed_one(deliver):
    deliver.starmap([[1], [1]]).delay(), deliver.starmap([[1], [2]]).delay()
    testing.drain(raise_errors=False)
    assert letter_filter.parse({"kind": "shop.deliver"}).letters().count() == 2
    discard = "discard", "--task=shop.deliver", "--where=customer_id=1", *FAST
    assert "1 would be skipped" in command("dead-letters", *discard, "--dry-run")
    command("dead-letters", *discard)
    assert (finish().skipped, states()) == (1, ["cancelled", "dead"])
    assert DeadLetter.objects.filter(state="open").count() == 1


def test_a_step_that_is_out_of_time_compares_one_call_and_misses_none(export, monkeypatch):
    deep = json.loads('{"a":' * 200 + "1" + "}" * 200)
    export.delay(1), export.delay(1, deep), export.delay(2, 1), export.delay(1)
    command("calls", "bulk-cancel", "shop.*", "--where=customer_id=1", "--no-wait", "--reason=r")
    run, compared = ReplayRun.objects.get(), []
    named_of = argument_values.named_of
    monkeypatch.setattr(
        argument_values,
        "named_of",
        lambda row, only, **how: compared.append(row) or named_of(row, only, **how),
    )
    for steps in range(1, 5):
        plan.collect(run, actions.Cancel(stored.selection_of(run)), 100, deadline=0)
        assert (len(compared), run.collected) == (steps, steps == 4)
    assert run.waiting == 3


def test_payloads_that_are_slow_to_read_are_loaded_few_at_a_time(
    export, monkeypatch, django_assert_num_queries
):
    for _ in range(12):
        export.delay(1)
    ids = list(Operation.objects.values_list("pk", flat=True))
    for quick, statements in (0, 3), (600, 2):
        monkeypatch.setattr(call_filter, "QUICK", quick)
        with django_assert_num_queries(statements):
            assert call_filter.compare(ids, (("customer_id", "1"),), float("inf"))[0] == ids


@pytest.mark.parametrize("fate", ["dies", "sleeps"])
def test_a_late_success_is_not_repeated_by_the_next_run(deliver, down, ran, chief, fate):
    down.clear(), deliver.delay(1), deliver.delay(2), testing.drain()
    again = "calls", "bulk-run-again", "shop.deliver", "--state=done", *FAST
    command(*again, "--limit=1")
    if fate == "dies":
        down.add(1)
        assert finish().failed == 1
        down.clear()
        command("dead-letters", "replay", "--all", *FAST)
        finish()
    else:
        advance(ReplayRun.objects.get())
        repeat = Operation.objects.filter(state="pending")
        repeat.update(asleep=True, not_before=Now() + timedelta(hours=1))
        assert advance(ReplayRun.objects.get()).postponed == 1
        repeat.update(asleep=False, not_before=Now())
        testing.drain()
    # Without a preview, the dispatcher looks for the calls.
    chief.post(f"{LIST}bulk/?action=run_again&state=done&kind=shop.deliver", CARE)
    assert not ReplayRun.objects.latest("pk").collected
    finish()
    assert [customer for customer, _ in ran] == [1, 2, 1, 2]


@pytest.mark.parametrize("state", ["done", "dead"])
def test_a_limited_run_does_not_stand_for_the_whole_one(deliver, down, ran, state):
    if state == "done":
        down.clear()
    deliver.delay(1), deliver.delay(2), testing.drain(raise_errors=False), down.clear(), ran.clear()
    for limit in (["--limit=1"], ["--limit=1"], []):
        command("calls", "bulk-run-again", "shop.deliver", f"--state={state}", *FAST, *limit)
    assert ReplayRun.objects.count() == 2
    finish()
    assert sorted(ran) == [(1, 0), (2, 0)]


def test_a_limit_of_dead_calls_gets_past_a_mixed_loop(deliver):
    (
        deliver.starmap([[1], [2]]).delay(),
        deliver.delay(1),
        deliver.delay(1),
        testing.drain(raise_errors=False),
    )
    command("dead-letters", "discard", "--where=customer_id=1", "--limit=1", *FAST)
    assert (finish().succeeded, states()) == (1, ["dead", "cancelled", "dead"])


def test_a_confirmation_of_no_rows_cannot_be_submitted(export, chief):
    export.delay(1)
    all_rows = {"_selected_action": found(chief), "select_across": 1, "index": 0}
    for action, has_rows in ("cancel", True), ("run_again", False):
        page = chief.post(LIST, all_rows | {"action": action}).text
        assert ('type="submit" class="default"' in page) == has_rows


@pytest.mark.parametrize("is_stored", [True, False])
def test_a_cancelled_task_that_fails_still_has_its_errback(task, ran, monkeypatch, is_stored):
    @task("fail")
    def fail():
        cancel_the_running_call()
        raise ConnectionError

    def before_the_failure_is_stored(*arguments, check=canvas_position.follows_stopped):
        running = {"state": "running", "finished_at": None, "due_at": Now() + timedelta(hours=1)}
        Operation.objects.filter(state="dead").update(**running, claimed_by="slow", error=None)
        return check(*arguments)

    @task("tidy")
    def tidy():
        ran.append("tidied")

    fail.apply_async(link_error=tidy.si())
    if not is_stored:  # the errback is quicker than the worker of its parent
        monkeypatch.setattr(canvas_position, "follows_stopped", before_the_failure_is_stored)
    testing.drain(raise_errors=False)
    assert (ran, states()) == (["tidied"], ["dead" if is_stored else "running", "done"])


def test_a_link_that_a_cancel_has_stopped_can_run_again(task, export, ran):
    @task("sync", {"unique": "{customer_id}"})
    def sync(customer_id):
        ran.append(customer_id)

    (task("first")(cancel_the_running_call).si() | sync.si(1) | export.si(2)).delay()
    testing.drain()
    assert (ran, states()) == ([], ["done", "cancelled"])
    command("calls", "bulk-run-again", "shop.sync", *FAST)
    assert (finish().succeeded, ran) == (1, [1, 2])


@pytest.mark.parametrize("how", ["own chain", "link with a key", "replacement"])
def test_a_cancel_stops_what_follows_a_task_and_not_what_it_calls(task, export, ran, how):
    @task("sync", {"unique": "{customer_id}"})
    def sync(customer_id):
        ran.append(customer_id)

    @task("first", bind=True)
    def first(self):
        cancel_the_running_call()
        if how == "own chain":
            (sync.si(1) | export.si(2)).delay()
        elif how == "replacement":
            self.replace(sync.si(1))

    (first.si() | export.si(1).set(key="k") if how == "link with a key" else first).delay()
    testing.drain()
    assert (ran, states()[1]) == (([1, 2], "done") if how == "own chain" else ([], "cancelled"))


@pytest.mark.usefixtures("dead")
def test_rest_shows_which_dead_calls_a_run_has_selected():
    command(
        "calls",
        "bulk-run-again",
        "shop.deliver",
        "--state=dead",
        "--since=2020-01-01T00:00Z",
        *FAST,
    )
    shown = RunRepresentation(ReplayRun.objects.get()).data["filter"]
    assert shown == {"kind": "celery:shop.deliver", "accepted_since": "2020-01-01T00:00:00+00:00"}


def test_a_period_that_begins_after_a_limited_run_selects_its_repeats(export, ran):
    export.delay(1), testing.drain()
    again = "calls", "bulk-run-again", "shop.export", "--state=done", *FAST
    command(*again, "--limit=10"), finish()
    ReplayRun.objects.update(created_at="2020-01-02T00:00Z")
    with pytest.raises(CommandError, match="itself a repeat"):
        command(*again, "--since=2020-01-01")
    command(*again, "--since=2020-01-03"), finish()
    assert ran == [1, 1, 1]


def test_a_second_cancel_takes_the_newer_calls_that_it_has_counted(export, chief):
    url = f"{LIST}bulk/?action=cancel&state=backlog"
    for customer in 1, 2:
        export.delay(customer)
        shown = hidden_fields(chief, url)
        chief.post(url, CARE | shown), chief.post(url, CARE | shown)
    finish()
    assert (states(), ReplayRun.objects.count()) == (["cancelled", "cancelled"], 2)
