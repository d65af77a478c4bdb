"""What holds for every bulk action: present limits and routes, started work, and no surprises."""

import json
import re
from contextlib import contextmanager
from datetime import timedelta
from html import unescape

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, transaction
from django.db.models.functions import Now
from kombu import Exchange, Queue
from kombu.common import Broadcast

from operations import NotReady, Refused, testing
from operations.admin import bulk_pages
from operations.celery.calls.message import Message
from operations.models import Attempt, DeadLetter, Operation, ReplayRun
from operations.operators.bulk_actions import call_filter, progress, runs
from operations.operators.bulk_actions.call_filter import Limits
from operations.store.controls import kind_controls
from tests.lab.durable.bulk_runs import (
    ADA,
    FAST,
    cancel_the_running_call,
    command,
    deliver,
    down,
    export,
    finish,
    ran,
    states,
    task,
)
from tests.lab.staff import chief, staff
from tests.lab.tenants import TENANT, tenant
from tests.operations.admin.call_pages import LIST, confirmation, found, hidden_fields
from tests.operations.operators.dead_letters.dead import advance
from tests.operations.operators.dead_letters.pages import CARE, LETTERS, RUNS, read
from tests.operations.running.attempts.running import elsewhere

__all__ = ["chief", "deliver", "down", "export", "ran", "staff", "task"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks")]
AUDIT = "/admin/operations/auditentry/"


def set_limits(task, hard, soft):
    """Celery reads a task's options once, and a deploy starts a new process."""
    task.time_limit, task.soft_time_limit, task._exec_options = hard, soft, None


def next_messages(task, state):
    """Run the ended calls again, and return the queue and the limits of each message."""
    command("calls", "bulk-run-again", task.name, f"--state={state}", *FAST)
    advance(ReplayRun.objects.get())
    rows = Operation.objects.filter(state="pending").order_by("seq")
    messages = [Message.stored(task, row.payload) for row in rows]
    for row, message in zip(rows, messages, strict=True):
        assert row.queue == message.queue == message.options["routing_key"]
    return [(message.queue, *message.headers["timelimit"]) for message in messages]


@pytest.mark.parametrize(("state", "customer"), [("dead", 1), ("done", 3)])
def test_a_call_gets_the_present_limits_and_route_unless_its_caller_chose(deliver, state, customer):
    set_limits(deliver, 30, 20)
    for options in {}, {"queue": "celery"}, {"soft_time_limit": 5}:
        deliver.apply_async([customer], **options)
    testing.drain(raise_errors=False)
    set_limits(deliver, 60, 10)
    deliver.app.conf.task_routes = {"shop.deliver": {"queue": "large"}}
    assert next_messages(deliver, state) == [
        ("large", 60, 10),
        ("celery", 60, 10),
        ("large", 60, 5),
    ]


def test_a_retry_chooses_no_limit_and_no_route(task):
    @task("slow")
    def slow():
        raise slow.retry(countdown=0, max_retries=1)

    set_limits(slow, 30, 20)
    slow.delay(), testing.drain(skip_waits=True, raise_errors=False)
    set_limits(slow, 60, 50)
    slow.app.conf.task_routes = {"shop.slow": {"queue": "large"}}
    assert next_messages(slow, "dead") == [("large", 60, 50)]


def test_a_call_of_an_earlier_release_keeps_its_queue_and_gets_the_longer_limit(deliver):
    set_limits(deliver, 30, 20)
    deliver.delay(1), testing.drain(raise_errors=False)
    payload = Operation.objects.get().payload
    del payload["celery"]["sekali"]["chosen"]
    Operation.objects.update(payload=payload)
    set_limits(deliver, 60, 10)
    deliver.app.conf.task_routes = {"shop.deliver": {"queue": "large"}}
    assert next_messages(deliver, "dead") == [("celery", 60, 20)]


def test_a_router_gets_the_arguments_and_an_uncertain_route_stays(deliver):
    by_event = [{"queue": "large"}, {"exchange": "jobs", "routing_key": "pdf.a4"}, {"queue": "all"}]
    for event in range(4):  # the router fails for the last one
        deliver.delay(1, event)
    (
        deliver.apply_async([1, 0], serializer="pickle"),
        deliver.delay(1, 0),
        testing.drain(raise_errors=False),
    )
    Operation.objects.filter(pk=Operation.objects.latest("seq").pk).update(deployment="other")
    deliver.app.amqp.queues.add(Queue("pdf", Exchange("jobs", "topic"), "pdf.*"))
    deliver.app.amqp.queues.add(Broadcast("all"))
    deliver.app.conf.task_routes = [lambda _name, args, *_, **__: dict(by_event[args[1]])]
    queues = [queue for queue, *_ in next_messages(deliver, "dead")]
    assert queues == ["large", "pdf", *["celery"] * 4]


@pytest.mark.parametrize(("state", "customer"), [("dead", 1), ("done", 3)])
@pytest.mark.parametrize("options", [{}, {"headers": {"to": "eu"}, "priority": 3}])
def test_a_router_sees_what_the_caller_showed_it(deliver, settings, state, customer, options):
    def router(_name, _args, _kwargs, options, **_):
        given = {name: options.get(name) for name in ("headers", "priority")}
        seen.extend([given] if TENANT.get("") else [])
        return {"queue": f"for-{TENANT.get('')}"}

    settings.SEKALI_MIDDLEWARE, seen = ["tests.lab.tenants.Middleware"], []
    deliver.app.conf.task_routes = [router]
    deliver.app.amqp.router = deliver.app.amqp.Router()
    with tenant("north"):
        deliver.apply_async([customer], **options)
    by_caller = seen[-1]
    testing.drain(raise_errors=False), seen.clear()
    with tenant(""):
        assert [queue for queue, *_ in next_messages(deliver, state)] == ["for-north"]
    assert seen == [by_caller]


class Unreliable:
    """Middleware that leaves a setting behind, and whose query fails for the tenant south."""

    @contextmanager
    def around(self, _claim, captured):
        with connection.cursor() as cursor:
            cursor.execute(
                "SET shop.tenant = %s; SELECT 1 / %s", [captured, int(captured != "south")]
            )
        yield


def test_routing_in_a_tenant_leaves_the_operators_connection_as_it_was(deliver, settings, caplog):
    for _ in range(2):
        deliver.delay(1)
    testing.drain(raise_errors=False)
    settings.SEKALI_MIDDLEWARE = [f"{__name__}.Unreliable"]
    for row, name in zip(Operation.objects.order_by("seq"), ("north", "south"), strict=True):
        Operation.objects.filter(pk=row.pk).update(captured={"Unreliable": name})
    deliver.app.conf.task_routes = [lambda *_, **__: {"queue": "large"}]
    assert [queue for queue, *_ in next_messages(deliver, "dead")] == ["large", "celery"]
    assert "route_not_renewed" in caplog.text
    with connection.cursor() as cursor:
        cursor.execute("SELECT current_setting('shop.tenant', true)")
        assert not cursor.fetchone()[0]


def test_an_edited_call_is_routed_by_its_new_arguments(deliver):
    deliver.delay(1), testing.drain(raise_errors=False)
    deliver.app.conf.task_routes = [lambda _name, args, *_, **__: {"queue": f"for-{args[0]}"}]
    letter = DeadLetter.objects.get().pk
    command("dead-letters", "edit", letter, "--set=customer_id=3", "--reason=r")
    assert (finish().succeeded, Operation.objects.get().queue) == (1, "for-3")


def test_the_same_command_replaces_a_run_that_has_paused_itself(deliver, down, ran):
    for event in range(4):
        deliver.delay(1, event)
    testing.drain(raise_errors=False)
    replay = "replay", "--all", "--canary=2", *FAST
    command("dead-letters", *replay)
    assert finish().state == "paused"
    down.clear()
    command("dead-letters", *replay)
    assert (finish().succeeded, ran) == (4, [(1, event) for event in range(4)])
    assert ReplayRun.objects.earliest("pk").state == "cancelled"


@pytest.mark.parametrize(
    "line", ["calls bulk-cancel shop.* --no-wait", "calls bulk-run-again shop.* --state=dead"]
)
def test_a_command_fails_while_a_person_holds_its_run(deliver, line):
    deliver.delay(1), testing.drain(raise_errors=False), deliver.delay(1)
    command(*line.split(), "--reason=r")
    runs.pause(ReplayRun.objects.get().pk, ADA)
    with pytest.raises(CommandError, match=r"is paused\. By ada\. .* bulk-actions resume"):
        command(*line.split(), "--reason=r")
    assert finish().state == "paused"


@pytest.mark.parametrize(
    ("state", "meanwhile"), [("dead", ""), ("done", ""), ("dead", "held"), ("dead", "abandoned")]
)
def test_a_run_goes_on_when_the_pause_of_its_task_ends(deliver, down, chief, state, meanwhile):
    deliver.delay(1), deliver.delay(3), testing.drain(raise_errors=False), down.clear()
    kind_controls.change("celery:shop.deliver", ADA, "deploy", paused=True)
    for _ in range(2):
        command("calls", "bulk-run-again", "shop.deliver", f"--state={state}", *FAST)
        run = advance(ReplayRun.objects.get(), 2)
    assert (run.state, run.waiting) == ("paused", 1)
    assert "The bulk action goes on by itself" in read(chief, f"{RUNS}{run.pk}/change/")
    if meanwhile == "held":
        runs.pause(run.pk, ADA)
    elif meanwhile == "abandoned":  # as an earlier release has left it
        ReplayRun.objects.update(advanced_at=Now() - timedelta(days=7))
    kind_controls.change("celery:shop.deliver", ADA, "deployed", paused=False)
    assert finish().succeeded == (0 if meanwhile else 1)


@pytest.mark.parametrize("with_cancelled", [False, True])
def test_ticked_dead_calls_are_replayed(deliver, down, ran, chief, with_cancelled):
    deliver.delay(1), deliver.delay(2), testing.drain(raise_errors=False), down.clear()
    ticked = [Operation.objects.earliest("seq").pk]
    if with_cancelled:
        deliver.delay(3), command("calls", "bulk-cancel", "*", "--reason=r")
        ticked.append(Operation.objects.latest("seq").pk)
    action = {"action": "run_again", "_selected_action": ticked}
    page = chief.post(LIST, action)
    if with_cancelled:
        assert {value for _, value in page.context["selection"]} > set(map(str, ticked))
        shown = {"reason": "r", "shown_at": page.context["form"]["shown_at"].value()}
        page = chief.post(LIST, action | shown)
    chief.post(page.url, CARE)
    assert finish().succeeded == 1
    assert sorted(ran) == ([(1, 0), (3, 0)] if with_cancelled else [(1, 0)])


def test_a_refused_call_runs_again_without_keep_arguments(task, ran):
    @task("reserve", {"keep_arguments": False})
    def reserve(order):
        ran.append(order)
        if len(ran) == 1:
            raise Refused("sold_out")

    reserve.delay(7), testing.drain()
    command("calls", "bulk-run-again", "shop.reserve", *FAST)
    assert (finish().succeeded, ran, states()) == (1, [7, 7], ["failed", "done"])


@pytest.mark.parametrize("options", [{}, {"debounce": 90}], ids=["unique", "debounce"])
@pytest.mark.parametrize("how", ["command", "page", "page that stops early", "locked row"])
def test_a_unique_call_that_is_made_after_a_cancel_runs(
    task, ran, chief, monkeypatch, how, options
):
    @task("reindex", {"unique": "{product}", **options})
    def reindex(product):
        ran.append(product)

    def cancel():
        command("calls", "bulk-cancel", "shop.*", "--no-wait", "--reason=r")

    reindex.delay(1), reindex.delay(2), reindex.delay(3)
    if how == "command":
        cancel()
    elif how == "locked row":
        with transaction.atomic():
            list(Operation.objects.select_for_update(no_key=True))
            elsewhere(cancel)
    else:
        if how == "page that stops early":
            monkeypatch.setattr(bulk_pages, "LIMITS", Limits(rows=1))
        monkeypatch.setattr(bulk_pages, "CANCEL_TIME", 0)
        url = f"{LIST}bulk/?action=cancel"
        chief.post(url, CARE | hidden_fields(chief, url))
    for product in (1, 1, 2, 3):
        reindex.delay(product)
    assert finish().succeeded == 3
    testing.drain(skip_waits=True)
    assert sorted(ran) == [1, 2, 3]


def test_unique_calls_that_a_cancel_leaves_still_merge(task):
    reindex, other = (task(name, {"unique": "{key}"})(lambda key: key) for name in "ab")
    selected, left, of_other_task = reindex.delay(1), reindex.delay(2), other.delay(1)
    command("calls", "bulk-cancel", reindex.name, "--where=key=1", "--no-wait", "--reason=r")
    assert other.delay(1).id == of_other_task.id
    run = ReplayRun.objects.get()
    ReplayRun.objects.update(starts_at=Now() + timedelta(hours=1))
    progress.advance_run(run.pk, run.action)
    assert ReplayRun.objects.get().collected
    assert reindex.delay(2).id == left.id
    runs.cancel(run.pk, ADA)
    assert reindex.delay(1).id == selected.id


@pytest.mark.in_ci("page", "command")
@pytest.mark.parametrize("how", ["page", "page that stops early", "ticked box", "command", "force"])
def test_a_preview_names_surprises_and_a_page_leaves_them_out(export, ran, chief, monkeypatch, how):
    export.delay("repeated"), command("calls", "bulk-cancel", "*", "--reason=r")
    command("calls", "run-again", Operation.objects.get().pk, "--reason=r")
    (
        export.delay("revoked").revoke(),
        export.delay("wanted"),
        command("calls", "bulk-cancel", "*", "--reason=r"),
    )
    url = f"{LIST}bulk/?action=run_again&state=cancelled"
    for text in command("calls", "bulk-run-again", "*"), read(chief, url):
        for part in "1 is itself a repeat", "1 was revoked", "has been run again already":
            assert part in text
    assert chief.get(url).context["preview"].total == "1"
    if how == "page that stops early":
        monkeypatch.setattr(bulk_pages, "LIMITS", Limits(rows=1))
    if how in ("command", "force"):
        command("calls", "bulk-run-again", "*", *FAST, *["--force"] * (how == "force"))
    else:
        box = {"include_surprises": "on"} if how == "ticked box" else {}
        chief.post(url, CARE | hidden_fields(chief, url) | box)
    finish()
    others = ["repeated"] if how == "command" else ["repeated", "revoked"]
    assert ran == (["wanted"] if "page" in how else [*others, "wanted"])


def test_only_the_applications_own_cancel_counts_as_revoked(task, export, deliver):
    (task("first")(cancel_the_running_call).si() | export.si("stopped link")).delay()
    export.apply_async(["expired"], expires=-1), deliver.delay(1), testing.drain(raise_errors=False)
    command("dead-letters", "discard", "--all", *FAST), finish()
    export.delay("revoked").revoke()
    preview = json.loads(command("calls", "bulk-run-again", "*", "--json"))
    assert (preview["count"], preview["surprises"]) == (3, {"revoked": 1})


def test_a_call_that_was_revoked_while_it_was_deferred_needs_force(task):
    @task("publish")
    def publish():
        raise NotReady(600)

    result = publish.delay()
    testing.drain(), result.revoke(), testing.drain(skip_waits=True)
    assert "1 will be skipped, and 0 will run" in command("calls", "bulk-run-again", "*")
    with pytest.raises(CommandError, match="has revoked it"):
        command("calls", "run-again", result.id, "--reason=r")
    assert "It runs again" in command("calls", "run-again", result.id, "--reason=r", "--force")


def test_revoked_calls_do_not_use_up_a_limit(export, ran):
    export.delay("revoked").revoke(), export.delay("first"), export.delay("second")
    command("calls", "bulk-cancel", "*", "--reason=r")
    command("calls", "bulk-run-again", "*", "--limit=1", *FAST), finish()
    assert ran == ["first"]


def test_arguments_are_filtered_before_the_limit_applies(export, chief, monkeypatch):
    for customer in [7, 7, 7, *[8] * 6]:
        export.delay(customer)
    monkeypatch.setattr(call_filter, "SEARCHED_AT_ONCE", 2)
    monkeypatch.setattr(bulk_pages, "LIMITS", Limits(rows=4))
    page = chief.get(f"{LIST}bulk/?action=cancel&where=customer_id%3D7")
    assert (page.context["preview"].total, len(found(chief, where="customer_id=7"))) == ("3", 3)


def test_a_list_that_stops_early_goes_on_and_misses_nothing(export, chief, monkeypatch):
    for customer in 7, 7, 8, 8, 7:
        export.delay(customer)
    monkeypatch.setattr(call_filter, "SEARCHED_AT_ONCE", 2)
    monkeypatch.setattr(bulk_pages, "LIMITS", Limits(seconds=0))
    queries, listed = ["?where=customer_id%3D7"], []
    assert "compared back to" in read(chief, f"{LIST}bulk/{queries[0]}&action=cancel")
    for query in queries:
        assert queries.count(query) == 1, "the search gets no further"
        page = chief.get(LIST + unescape(query))
        listed += page.context["cl"].result_list
        queries += re.findall(r'href="([^"]+)">Search older calls', page.text)
    assert listed == list(Operation.objects.filter(payload__args=[7]).order_by("-pk"))


def test_every_list_and_preview_counts_the_calls_with_a_default(deliver, chief):
    deliver.delay(1), testing.drain(raise_errors=False), deliver.delay(1)
    pages = f"{LIST}?state=dead&", f"{LIST}bulk/?action=cancel&", f"{LETTERS}?"
    texts = [read(chief, f"{page}where=event%3D0") for page in pages]
    texts.append(read(chief, f"{LETTERS}decide/?action=replay&where=event%3D0"))
    texts.append(command("calls", "bulk-cancel", "*", "--where=event=0"))
    texts.append(command("calls", "bulk-run-again", "*", "--state=dead", "--where=event=0"))
    texts.append(
        command("calls", "bulk-run-again", "*", "--state=dead", "--where=event=0", "--json")
    )
    assert ["1 call that left event at its default" in text for text in texts] == [True] * 7
    with pytest.raises(CommandError, match="only one value of event"):
        command("calls", "bulk-cancel", "*", "--where=event=7", "--where=event=8")


def test_a_run_shows_no_total_before_it_has_found_anything(deliver, chief):
    deliver.delay(1), testing.drain(raise_errors=False)
    command("dead-letters", "replay", "--all", *FAST)
    run = ReplayRun.objects.get()
    assert "Looking for its dead letters" in read(chief, f"{RUNS}{run.pk}/change/")
    runs.cancel(run.pk, ADA)
    assert "It has changed nothing." in read(chief, f"{RUNS}{run.pk}/change/")


def test_commands_name_a_call_that_is_done_after_a_lost_attempt(task, capsys):
    @task("pay")
    def pay(order):
        return pay.request.retries or pay.retry(countdown=0)

    lost, _ = pay.delay(7), pay.delay(7)
    testing.drain(skip_waits=True)
    first = Operation.objects.earliest("seq").history.earliest("epoch")
    Attempt.objects.filter(pk=first.pk).update(outcome="lost")
    for line in "find 7", "list --state=done":
        call_command("sekali", "calls", *line.split())
        assert re.findall(r"(\S+) is done after a lost", capsys.readouterr().err) == [lost.id]


def test_a_run_is_one_entry_of_the_audit_log_which_opens_to_its_calls(deliver, down, chief):
    deliver.delay(1), deliver.delay(2), testing.drain(raise_errors=False), down.clear()
    deliver.delay(3), deliver.delay(4)
    for line in (
        "calls bulk-cancel *",
        "calls bulk-run-again * --rate=1000",
        "calls bulk-run-again * --rate=1000 --state=dead",
    ):
        command(*line.split(), "--reason=r"), finish()
    deliver.delay(5)
    command("calls", "cancel", Operation.objects.latest("seq").pk, "--reason=r")

    def actions(url):
        return [entry.action for entry in chief.get(url).context["cl"].result_list]

    assert actions(AUDIT) == ["operation.cancel", *["run.start"] * 3]
    runs = re.findall(r'href="([^"]+/replayrun/[0-9]+/change/)', read(chief, AUDIT))
    links = [
        re.search(r'href="([^"]+)">Show what it has done', read(chief, run))[1] for run in runs
    ]
    made = "letter.replay", "operation.run_again", "operation.cancel"
    assert [actions(link) for link in links] == [[action] * 2 for action in made]
    cancelled = Operation.objects.filter(state="cancelled").earliest("seq")
    assert actions(f"{AUDIT}?q={cancelled.pk}") == ["operation.run_again", "operation.cancel"]
    assert chief.get(f"{AUDIT}?run=x").status_code == 400


def test_an_action_on_ticked_calls_is_one_entry_too(export, chief):
    export.delay(1), export.delay(2)
    ids = list(Operation.objects.values_list("pk", flat=True))
    for action in "cancel", "run_again":
        confirmation(chief, action, *ids)()
    page = chief.get(AUDIT)
    assert "cancelled 2 selected calls." in page.text
    links = re.findall(r'href="([^"]+)">Show its calls', page.text)
    assert len(links) == page.context["cl"].result_count == 2
    for link in links:
        subjects = [entry.subject for entry in chief.get(link).context["cl"].result_list]
        assert sorted(subjects) == sorted(f"operation:{id}" for id in ids)
