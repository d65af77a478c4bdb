"""Grouping, cancelling and running again by a filter, and making a call by hand."""

import math
import re
import uuid
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal

import psycopg
import pytest
from celery import chord
from django.contrib.auth.models import Group
from django.core import serializers
from django.core.management import CommandError
from django.db import IntegrityError, connection, transaction

from operations import testing
from operations.admin import bulk_pages
from operations.admin import operations as pages
from operations.calling import submission
from operations.celery.tasks import declaration
from operations.definitions import registry
from operations.models import AuditEntry, Operation, ReplayRun
from operations.operators.bulk_actions import (
    call_filter,
    interventions,
    plan,
    progress,
    run_again,
    runs,
)
from operations.operators.search import argument_values
from operations.store.accepting import acceptance
from operations.store.controls import kind_controls
from tests.lab.durable.bulk_runs import (
    ADA,
    FAST,
    command,
    export,
    finish,
    grouped,
    ran,
    ship,
    states,
    task,
)
from tests.lab.staff import chief, staff
from tests.operations.admin.call_pages import LIST, confirmation, found
from tests.operations.operators.dead_letters.dead import advance
from tests.operations.operators.dead_letters.pages import CARE, RUNS, read

__all__ = ["chief", "export", "ran", "ship", "staff", "task"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks")]


@pytest.mark.quick
def test_one_customers_calls_are_counted_and_exactly_those_cancelled(export):
    export.delay(4711), export.delay(customer_id="4711"), export.apply_async([4711], countdown=60)
    export.delay(47110), export.delay(1, page=4711), export.delay([4711])
    by_customer = grouped("shop.export", "--group-by=customer_id")
    assert by_customer == {"4711": 3, "47110": 1, "1": 1, "[4711]": 1}
    assert grouped("shop.*", "--group-by=page") == {"(not passed)": 5, "4711": 1}
    assert re.search(r"4711 +3 +50%", command("calls", "list", "shop.*", "--group-by=customer_id"))
    cancel = "calls", "bulk-cancel", "shop.*", "--where=customer_id=4711"
    assert len(re.findall(r'shop.export\(customer_id="?4711"?\)', command(*cancel))) == 3
    assert set(states()) == {"pending"}
    assert not AuditEntry.objects.exists()
    assert command(*cancel, "--reason=Sent by mistake") == "Cancelled calls: 3.\n"
    assert states() == ["cancelled"] * 3 + ["pending"] * 3
    entries = AuditEntry.objects.filter(reason="Sent by mistake").values_list("action", flat=True)
    assert sorted(entries) == [*["operation.cancel"] * 3, "run.start"]
    assert command(
        "calls", "bulk-cancel", "*", "--where=customer_id=1", "--where=page=7"
    ).startswith("Calls to cancel: 0.")


def test_each_value_that_grouping_shows_selects_its_calls(export):
    values = [uuid.uuid4(), Decimal("1.10"), date(2026, 1, 2), None, True, 1e-7, 2.5, "", 'é "x"']
    for value in [*values, {"a": [1]}, "a\\b", float("nan")]:
        export.delay(value)
    texts = grouped("shop.export", "--group-by=customer_id")
    assert len(texts) == 12
    for text in texts:
        assert command("calls", "list", f"--where=customer_id={text}").endswith("calls: 1.\n"), text


def test_no_hidden_value_is_shown_or_matched(export, chief):
    export.delay(1, 2, "open-sesame", "ada@example.org")
    export.apply_async([4711], argsrepr="(***,)")
    export.apply_async([{4711}], serializer="pickle")
    export.delay({"password": "open-sesame"})
    assert grouped("shop.export", "--group-by=customer_id") == {"1": 1, "[hidden]": 3}
    for value in (4711, "[hidden]"):
        assert "cancel: 0." in command(
            "calls", "bulk-cancel", "shop.*", f"--where=customer_id={value}"
        )
        assert not found(chief, where=f"customer_id={value}")
    nested = '--where=customer_id={"password": "open-sesame"}'
    for option in ("--group-by=token", "--group-by=email", "--where=token=open-sesame", nested):
        with pytest.raises(CommandError, match="is hidden"):
            command("calls", "list", "shop.export", option)
    shown = command("calls", "bulk-cancel", "shop.*") + read(
        chief, f"{LIST}values/?kind=shop.export"
    )
    shown += read(chief, f"{LIST}bulk/?action=cancel")
    assert not re.search(r"open-sesame|ada@|\b4711\b", shown)


def test_bad_input_names_its_field_and_changes_nothing(export, ship):
    export.delay(1)
    for arguments, problem in {
        "calls bulk-cancel shop.* --where=custmer_id=1": "--where: .* no argument 'custmer_id'",
        "calls bulk-cancel shop.* --where=customer_id": "--where: Enter a name and a value",
        "calls bulk-cancel shop.* --since=": "--since: Enter a value",
        "calls bulk-cancel shop.* --until=yesterday": "--until: Enter a valid",
        "calls bulk-cancel shop.* --since=2026-02-01 --until=2026-01-01": "--until: .* later",
        "calls bulk-cancel shop.* --state=done": "--state: Choose from: pending",
        "calls bulk-cancel shop.* --rate=1": "unrecognized arguments: --rate",
        "calls bulk-cancel shop.* --id=": "--id: Enter",
        "calls bulk-cancel --where=customer_id=1": "Name the calls",
        "calls bulk-cancel shop.* --state=dead": "--state: .* dead letters",
        "calls bulk-cancel shop.* --tenant=": "--tenant: Enter a value",
        "calls bulk-cancel shop.* --limit=0": "--limit must be",
        "calls bulk-cancel shop.* --since=03/04/2026": "--since: .* could mean",
        "calls bulk-run-again shop.* --state=dead": "No such call is dead",
        "calls bulk-run-again shop.* --rate=nan": "--rate: ",
        "calls bulk-run-again shop.* --canary=-1": "--canary: ",
        "calls bulk-run-again shop.* --state=done": "No such call can run again",
        "calls bulk-run-again shp.*": "No task or operation has a name like",
        "calls list shop.* --group-by=x": "--group-by: .* no argument 'x'",
        "tasks run shop.export": "customer_id: This field is required",
        "tasks run shop.export --set=customer=1": "--set: .* no argument 'customer'",
        "tasks run shop.export --set=page=1 --set=page=2": "page is given twice",
        "tasks run shop.export --where=page=1": "unrecognized arguments: --where",
        "tasks run shop.* --set=customer_id=1": "whole name",
        "tasks run depot.ship --set=order=x": "order: ",
        "tasks run depot.ship --set=order=1 --owner=nobody": "--owner: There is no such user",
    }.items():
        with pytest.raises(CommandError, match=problem):
            command(*arguments.split(), *["--reason=r"] * ("calls list" not in arguments))
    with pytest.raises(CommandError, match="--reason"):
        command("tasks", "run", "shop.export", "--set=customer_id=1")
    assert states() == ["pending"]
    assert AuditEntry.objects.count() == ReplayRun.objects.count() == 0


def test_a_pattern_spares_operations_unless_they_are_asked_for(export, ship):
    export.delay(1), ship.enqueue(1), ship.enqueue(2), ship.enqueue(3)
    assert command("calls", "bulk-cancel", "*", "--reason=r") == "Cancelled calls: 1.\n"
    for pattern in ("depot.*", "depot.ship"):
        assert command("calls", "list", pattern, "--json") == "[]\n"
        with pytest.raises(CommandError, match="add --operations"):
            command("calls", "bulk-cancel", pattern, "--reason=r")
    assert grouped("depot.*", "--group-by=order") == dict.fromkeys("123", 1)
    command("calls", "bulk-cancel", "depot.ship", "--operations", "--where=order=2", "--reason=r")
    assert states() == ["cancelled", "pending", "cancelled", "pending"]
    assert (
        command("calls", "bulk-cancel", "*", "--operations", "--reason=r")
        == "Cancelled calls: 2.\n"
    )


@pytest.mark.parametrize("reason", ["", " "])
def test_an_empty_reason_never_turns_an_action_into_its_preview(export, reason):
    export.delay(1)
    for line in (
        "calls bulk-cancel shop.*",
        "calls bulk-run-again shop.*",
        "tasks run shop.export --set=customer_id=1",
    ):
        with pytest.raises(CommandError, match="--reason is empty"):
            command(*line.split(), "--reason", reason)
    with pytest.raises(CommandError, match="reason"):
        command("tasks", "pause", "shop.export", "--reason", reason)
    assert states() == ["pending"]
    command("dead-letters", "replay", "--all", "--reason", reason)  # it needs none
    assert ReplayRun.objects.count() == 1


def test_a_run_walks_in_windows_and_spares_what_arrives_later(export, monkeypatch):
    monkeypatch.setattr(plan, "WINDOW", 4)
    monkeypatch.setattr(progress, "CALLS_AT_ONCE", 3)
    monkeypatch.setattr(progress, "CANCELLED_AT_ONCE", 2)
    for number in range(14):
        export.delay(number % 2)
    command("calls", "bulk-cancel", "shop.*", "--where=customer_id=1", "--no-wait", "--reason=r")
    export.delay(1)
    ReplayRun.objects.update(last_operation=uuid.UUID(int=2**128 - 1))  # as after a time-out
    assert (finish().succeeded, states()) == (7, [*["pending", "cancelled"] * 7, "pending"])


def test_a_locked_call_holds_up_no_other(export):
    export.delay(1), export.delay(2), export.delay(3)
    command("calls", "bulk-cancel", "shop.*", "--no-wait", "--reason=r")
    parameters = connection.get_connection_params()
    with psycopg.connect(**parameters) as other:
        other.execute("SELECT FROM operations_operation ORDER BY seq LIMIT 2 FOR UPDATE")
        run = advance(ReplayRun.objects.get(), 2)
        assert (run.state, states()) == ("running", ["pending", "pending", "cancelled"])
    testing.drain()
    assert (finish().skipped, states()) == (2, ["done", "done", "cancelled"])
    assert "2 skipped, e.g." in command("bulk-actions", "show", run.pk)


def test_only_a_process_that_knows_the_task_compares_its_arguments(export, monkeypatch):
    export.delay(1)
    command("calls", "bulk-cancel", "shop.*", "--where=customer_id=1", "--no-wait", "--reason=r")
    with monkeypatch.context() as patch:
        patch.delitem(registry._kinds, "celery:shop.export")
        assert not advance(ReplayRun.objects.get(), 2).collected
    assert finish().succeeded == 1


def test_release_0_6_finds_no_bulk_run_to_advance_or_resume(export):
    export.delay(1)
    run, _ = runs.start("cancel", call_filter.CallFilter(), ADA, "r")
    assert runs.start("cancel", call_filter.CallFilter(), ADA, "r") == (run, False)
    as_it_asks = "SELECT id FROM operations_replayrun WHERE state IN ('running', 'paused')"
    for change, state in (runs.pause, "paused"), (runs.resume, "running"):
        assert change(run.pk, ADA).state == ReplayRun.objects.get(state=state).state == state
        assert not list(ReplayRun.objects.raw(as_it_asks))
    with pytest.raises(IntegrityError), transaction.atomic():
        ReplayRun.objects.update(state="running")
    for dumped in serializers.deserialize("json", serializers.serialize("json", [run])):
        dumped.save()
    assert finish().succeeded == 1


def test_successes_run_again_carefully_and_once(export, ran, chief):
    for customer in (4711, 4711, 1, 4711, 4711):
        export.delay(customer)
    testing.drain()
    old = list(Operation.objects.order_by("seq"))
    tomorrow = (datetime.now(UTC) + timedelta(days=2)).date()
    again = "calls", "bulk-run-again", "shop.export", "--state=done", "--where=customer_id=4711"
    assert "again: 4." in command(*again, f"--until={tomorrow}")
    assert "again: 0." in command(*again, f"--since={tomorrow}")
    assert "--state done" in command("calls", "bulk-run-again", "shop.export")
    late = export.delay(4711)
    command(*again, *FAST, "--canary=2")
    run = advance(ReplayRun.objects.get(), 3)
    assert (run.in_progress, run.waiting) == (2, 2)
    command("bulk-actions", "pause", run.pk)
    testing.drain()
    assert advance(run, 2).waiting == 2
    command("bulk-actions", "resume", run.pk)
    assert (finish().succeeded, len(ran)) == (4, 10)
    assert not run_again.successor(Operation.objects.get(payload__celery__id=late.id))
    new = Operation.objects.get(pk=run_again.successor(old[0]))
    assert (run_again.predecessor(new), new.task_id != old[0].task_id) == (str(old[0].pk), True)
    assert str(new.pk) in read(chief, f"{LIST}{old[0].pk}/change/")
    assert "4 would be skipped: It has been run again already." in command(*again)


def test_a_call_that_waits_for_its_retry_is_cancelled_without_a_worker(task):
    @task("sync", bind=True)
    def sync(self):
        raise self.retry(countdown=3600)

    sync.delay()
    testing.drain()
    assert Operation.objects.get().attempts == 1
    assert command("calls", "bulk-cancel", "shop.sync", "--reason=r") == "Cancelled calls: 1.\n"
    assert states() == ["cancelled"]


def test_a_cancel_says_how_many_calls_still_run(task):
    said = []

    @task("slow")
    def slow():
        command("calls", "bulk-cancel", "shop.slow", "--state=running", "--no-wait", "--reason=r")
        said.append(command("bulk-actions", "show", finish().pk))

    slow.delay()
    testing.drain()
    assert "1 had started, and have yet to end" in said[0]
    assert "yet to end" not in command("bulk-actions", "show", finish().pk)


def test_a_repeat_keeps_the_start_and_the_deadline_that_lie_ahead(export, ship, ran):
    week, month = (datetime.now(UTC) + timedelta(days=days) for days in (7, 30))
    export.apply_async([1], eta=week, expires=month), export.apply_async([2], expires=-1)
    ship.using(run_after=week, expires=month).enqueue(3)
    for id in Operation.objects.values_list("pk", flat=True):
        interventions.apply("cancel", [id], ADA, "r")
        run_again.run_again(id, ADA, "r")
    testing.drain()
    waiting = Operation.objects.filter(state="pending")
    assert (ran, len(waiting)) == ([2], 2)
    for new in waiting:
        old = Operation.objects.get(pk=run_again.predecessor(new))
        assert (new.not_before, new.expires_at) == (old.run_after, old.expires_at)


def test_a_repeat_that_is_cancelled_is_no_success(export):
    export.delay(1)
    command("calls", "bulk-cancel", "shop.*", "--reason=r")
    command("calls", "bulk-run-again", "shop.*", *FAST)
    run = advance(ReplayRun.objects.latest("pk"))
    interventions.apply("cancel", [Operation.objects.get(state="pending").pk], ADA, "r")
    assert (advance(run).succeeded, run.failed) == (0, 1)
    assert "expired or been cancelled" in command("bulk-actions", "show", run.pk)


def test_a_quick_run_hurries_the_dispatcher_and_says_when_workers_hold_it_up(export, monkeypatch):
    monkeypatch.setattr(progress, "SECONDS", 120)  # or a slow round would do nothing
    for customer in range(25):
        export.delay(customer)
    command("calls", "bulk-cancel", "shop.*", "--reason=r")
    command("calls", "bulk-run-again", "shop.*", "--canary=1", *FAST)
    run, slow = advance(ReplayRun.objects.latest("pk")), "cannot keep its rate of 1000"
    assert slow not in command("bulk-actions", "show", run.pk)
    testing.drain()
    assert [progress.advance_runs() for _ in "12"] == [progress.HURRIED, math.inf]
    assert advance(run).waiting
    assert slow in command("bulk-actions", "show", run.pk)


def test_a_run_says_when_its_first_calls_hold_up_the_rest(export, monkeypatch):
    monkeypatch.setattr(progress, "SECONDS", 120)  # or a slow round would do nothing
    for customer in range(3):
        export.delay(customer)
    command("calls", "bulk-cancel", "shop.*", "--reason=r")
    command("calls", "bulk-run-again", "shop.*", "--canary=1", *FAST)
    run, note = advance(ReplayRun.objects.latest("pk")), "until the first calls have ended"
    run.starts_at = run.advanced_at
    assert not progress.shortfall(run)
    ReplayRun.objects.update(starts_at=run.starts_at - timedelta(minutes=2))
    assert note in command("bulk-actions", "show", run.pk)
    testing.drain()
    assert note not in progress.shortfall(advance(run))


def test_erased_calls_are_counted_and_explained(task, chief):
    forgetful = task("forget", {"keep_arguments": False})(lambda customer_id: customer_id)
    kept = task("keep")(lambda customer_id=0: customer_id)
    forgetful.delay(1), forgetful.delay(2), kept.delay()
    testing.drain()
    again = "calls", "bulk-run-again", "shop.*", "--state=done"
    erased = "2 cannot run again, because the arguments were erased."
    assert erased in command(*again)
    assert erased in read(chief, f"{LIST}bulk/?action=run_again&state=done")
    with pytest.raises(CommandError, match=f"{erased} The filter.* keep_arguments"):
        command(*again, "--where=customer_id=1", *FAST)
    command(*again, *FAST)
    run = finish()
    assert (run.succeeded, run.skipped) == (1, 2)
    assert "no longer stored" in read(chief, f"{RUNS}{run.pk}/change/")


def test_what_has_followed_a_success_is_not_repeated(durable_app, broker, task, export, ran):
    durable_app.conf.result_backend = broker.url
    after = task("after")(lambda *_: ran.append("after"))
    (export.s(1) | after.s()).delay()
    export.apply_async([2], link=after.s(float("nan")))
    chord([export.s(3), export.s(4)])(after.s())
    export.apply_async([5], link=after.s(), serializer="pickle")
    testing.drain(skip_waits=True)
    assert ran.count("after") == 4
    ran.clear()
    command("calls", "bulk-run-again", "shop.export", "--state=done", *FAST)
    assert (finish().skipped, sorted(ran)) == (1, [1, 2, 3, 4])


def test_a_preview_warns_before_a_cancel_fails_a_chord(durable_app, broker, task, export, chief):
    durable_app.conf.result_backend = broker.url
    chord([export.s(3), export.s(4)])(task("after")(lambda *_: None).s())
    export.delay(5)
    note = "2 are parts of a chord. Its body will not run after a cancel"
    assert note in command("calls", "bulk-cancel", "shop.export")
    assert note in read(chief, f"{LIST}bulk/?action=cancel")
    assert "1 is a part of a chord" in command(
        "calls", "bulk-cancel", "shop.export", "--where=customer_id=3"
    )
    assert "chord" not in command("calls", "bulk-cancel", "shop.export", "--where=customer_id=5")


def test_a_preview_says_that_a_cancelled_part_cannot_finish_its_chord(
    durable_app, broker, task, export, chief
):
    durable_app.conf.result_backend = broker.url
    chord([export.s(3), export.s(4)])(task("after")(lambda *_: None).s())
    export.delay(3)
    command("calls", "bulk-cancel", "shop.export", "--where=customer_id=3", "--reason=Too many")
    note = "1 was a part of a chord, whose body will not run."
    assert note in command("calls", "bulk-run-again", "shop.export")
    assert note in read(chief, f"{LIST}bulk/?action=run_again")
    command("calls", "bulk-cancel", "shop.export", "--where=customer_id=4", "--reason=Too many")
    assert "2 were parts of a chord" in command("calls", "bulk-run-again", "shop.export")


def test_a_run_of_operations_pauses_for_failures_and_for_a_refusing_kind(ship, ran):
    for order in range(4):
        ship.enqueue(order, "refuse")
    testing.drain()
    kind_controls.change("depot.ship", ADA, "r", accepting=False)
    command("calls", "bulk-run-again", "depot.ship", "--canary=2", *FAST)
    run = finish()
    assert (run.state, run.waiting, run.skipped) == ("paused", 4, 0)
    kind_controls.change("depot.ship", ADA, "r", accepting=True, paused=True)
    runs.resume(run.pk, ADA)
    assert "is paused" in finish().pause_reason
    kind_controls.change("depot.ship", ADA, "r", paused=False)
    submission._refused_until.clear()
    runs.resume(run.pk, ADA)
    assert (finish().pause_reason, len(ran)) == ("2 of 2 have failed when they ran again.", 6)


def test_the_admin_acts_on_its_filtered_list(export, chief, staff, monkeypatch):
    for customer in (4711, 4711, 1):
        export.delay(customer)
    query = "kind=shop.export&state=backlog&where=customer_id%3D4711"
    assert len(found(chief, kind="shop.export", where="customer_id=4711")) == 2
    assert "customer_id%3D4711" in read(chief, f"{LIST}values/?kind=shop.export&state=backlog")
    monkeypatch.setattr(pages, "FEW", 1)
    selection = {"action": "cancel", "_selected_action": uuid.uuid4(), "select_across": 1}
    url = chief.post(f"{LIST}?{query}&period=day", selection | {"index": 0}).url
    assert url.startswith(f"{LIST}bulk/?action=cancel&kind=")
    viewer = staff("view_operation")
    assert "but not cancel them" in read(viewer, url)
    assert viewer.post(url, CARE).status_code == 403
    assert AuditEntry.objects.get().reason.startswith("Refused")
    assert "required" in chief.post(url, {}).text
    page = chief.post(url, CARE).url
    assert chief.post(url, CARE).url == page, "a double click starts one run"
    assert staff("view_replayrun").post(page, {"action": "pause"}).status_code == 403
    assert "customer_id" in read(chief, page)
    assert (finish().succeeded, states()) == (2, ["cancelled", "cancelled", "pending"])
    for bad in ("where=x", "where=x=1", "since=x", "state=done", "q=1", "kind=", "kind=%01"):
        refusal = chief.post(f"{LIST}bulk/?action=cancel&{bad}", CARE)
        assert (refusal.status_code, f"{bad.split('=')[0]}: " in refusal.text) == (400, True)
    assert chief.get(f"{LIST}?where=typo=1").status_code == 400


def test_a_ticked_success_runs_again_only_from_the_list_of_successes(export, chief):
    export.delay(1)
    testing.drain()
    id = Operation.objects.get().pk
    assert "Enqueued 0 new" in confirmation(chief, "run_again", id)()
    assert "It repeats" in confirmation(chief, "run_again", id, url=f"{LIST}?state=done")()


def test_pages_say_when_they_have_not_read_everything(export, chief, monkeypatch):
    for _ in range(4):
        export.delay(7)
    monkeypatch.setattr(bulk_pages, "LIMITS", call_filter.Limits(rows=2, seconds=600))
    monkeypatch.setattr(argument_values, "SAMPLE", 2)
    assert "estimates from 2" in read(chief, f"{LIST}values/?kind=shop.export")
    assert grouped("shop.export", "--group-by=customer_id") == {"7": 4}
    assert "Only the newest" in read(chief, f"{LIST}?where=customer_id=7")
    for where in ("", "&where=customer_id=7"):
        assert "at least 2" in read(chief, f"{LIST}bulk/?action=cancel{where}")


def test_a_call_by_hand_gets_the_types_of_its_parameters(task, ship, ran):
    @task("typed")
    def function(a: str, b: int, c, d: Decimal, /, day: date = date.min, *more, flag=False, **rest):
        ran.append((a, b, c, d, day, more, flag, rest))

    typed = "tasks", "run", "shop.typed", "--reason=r", "--set=a=7", "--set=c=7", "--set=d=1.10"
    with pytest.raises(CommandError, match="b: Enter a whole number"):
        command(*typed, "--set=b=x")
    command(*typed, "--set=b=7", "--set=more=[1]", "--set=flag=true", '--set=rest={"x": "y"}')
    testing.drain()
    command(
        "tasks",
        "run",
        "depot.ship",
        "--set=order=7",
        "--set=note=7",
        "--set=price=1.10",
        "--reason=r",
    )
    testing.drain()
    price = Decimal("1.10")
    assert ran == [("7", 7, 7, price, date.min, (1,), True, {"x": "y"}), (7, "7", price)]
    assert AuditEntry.objects.filter(action="operation.start", reason="r").count() == 2


@pytest.mark.usefixtures("export", "ship")
@pytest.mark.parametrize(
    ("kind", "name"), [("shop.export", "customer_id"), ("depot.ship", "order")]
)
def test_a_call_by_hand_needs_its_own_permission_and_is_made_once(staff, kind, name):
    assert not Group.objects.filter(permissions__codename="start_operation").exists()
    url = f"{LIST}by-hand/?kind={kind}"
    form = {f"argument-{name}": "7", "reason": "Asked by support", "token": uuid.uuid4()}
    operator = staff("view_operation", "run_operation", "rerun_operation")
    assert (operator.get(url).status_code, operator.post(url, form).status_code) == (403, 403)
    allowed = staff("view_operation", "start_operation")
    assert f'name="argument-{name}"' in read(allowed, url)
    assert "required" in allowed.post(url, form | {"reason": ""}).text
    assert allowed.post(url, form).url == allowed.post(url, form).url
    assert states() == ["pending"]
    assert AuditEntry.objects.filter(reason="Asked by support").count() == 1
    allowed.post(url, form | {"token": uuid.uuid4()})
    assert states() == ["pending"] * 2


def test_a_crowded_resource_puts_no_more_messages_before_those_of_others(task):
    export = task("export", {"resource": "customer:{customer_id}"})(lambda customer_id: customer_id)
    for customer in [4711] * (acceptance.CROWD + 5) + [1]:
        export.delay(customer)
    sent = Operation.objects.filter(sent_at__isnull=False).values_list("resource", flat=True)
    assert sorted(sent) == ["customer:1", *["customer:4711"] * acceptance.CROWD]
    testing.drain()
    assert set(states()) == {"done"}


def test_calls_from_before_the_option_still_run_and_get_it_when_they_run_again(task, ran):
    export = task("export")(lambda customer_id: ran.append(customer_id))  # noqa: PLW0108
    export.delay(4711), export.delay(1)
    command("calls", "bulk-cancel", "shop.*", "--where=customer_id=4711", "--reason=r")
    export.sekali = {"resource": "customer:{customer_id}"}
    declaration.declare(export)
    testing.drain()
    command("calls", "bulk-run-again", "shop.export", "--state=cancelled", *FAST)
    assert (finish().succeeded, ran) == (1, [1, 4711])
    assert Operation.objects.latest("seq").resource == "customer:4711"


def test_an_operation_that_has_succeeded_runs_again_with_its_types(ship, ran):
    ship.enqueue(1, price=Decimal("1.10")), ship.enqueue(2)
    testing.drain()
    command("calls", "bulk-run-again", "depot.*", "--state=done", "--where=price=1.10", *FAST)
    assert (finish().succeeded, ran[2:]) == (1, [(1, "", Decimal("1.10"))])
