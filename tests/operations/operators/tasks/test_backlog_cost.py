"""Operators' tools read no more of the backlog than they need, and show the same numbers."""

import json
import random
from contextlib import contextmanager
from datetime import timedelta

import pytest
from django.db import connection, transaction
from django.db.models.functions import Now
from django.utils import timezone

from operations import operation
from operations.models import Operation, Pause
from operations.operators.diagnostics import flower
from operations.operators.diagnostics.figures import kind_status, queues
from operations.store.controls import backlog
from operations.store.database import fetch_all
from operations.store.shared_sql import BACKLOG
from sekali import discovery
from tests.lab import accepting
from tests.lab.durable import declare
from tests.lab.query_plans import explained
from tests.operations.operators.controls.pausing import PAGE, kinds

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database", "locks")]

MAIL, EXPORT, SYNC, GONE = (f"celery:shop.{name}" for name in ("mail", "export", "sync", "gone"))
HOUR = timedelta(hours=1)
MANY = 500
#: Only the statement that classifies calls has this text.
COUNT = "AS startable"


@pytest.fixture(autouse=True)
def declared(durable_app, own_kinds):
    durable_app.conf.task_routes = {"shop.mail": {"queue": "mail"}}
    options = {
        "mail": {},
        "export": {"resource": "{key}", "concurrency": 2},
        "sync": {"resource": "{key}", "order": "fifo", "on_dead": "block"},
    }
    for name, sekali in options.items():
        declare(durable_app, lambda key: key, name=f"shop.{name}", sekali=sekali)
    discovery.finish()

    @operation("shop.index", batch=100, batch_wait=3_600)
    def index(numbers: list[int]) -> None:
        pass


def store(count, kind=MAIL, **columns):
    accepting.backlog(count, "new", analyze=False)
    Operation.objects.filter(kind="new").update(kind=kind, **columns)


@contextmanager
def statements():
    """Collect the block's statements, and stop their clock, so that ages can be compared."""
    found = []

    def record(execute, sql, *arguments):
        found.append(sql)
        return execute(sql.replace("statement_timestamp()", "now()"), *arguments)

    with transaction.atomic(), connection.execute_wrapper(record):
        yield found


def vary(seed):
    """Store a backlog with most reasons to wait, in which two tasks share their resources."""
    chance, now = random.Random(seed), timezone.now()
    accepting.backlog(1, SYNC, resource="r0", state="dead")
    accepting.backlog(300, "new")
    calls = list(Operation.objects.filter(kind="new").order_by("seq"))
    for call in calls:
        call.kind = chance.choice([MAIL, EXPORT, SYNC, GONE, "shop.index"])
        call.queue = chance.choice([None, "mail", "slow"]) if call.kind != "shop.index" else None
        call.resource = f"r{chance.randrange(40)}" if call.kind in (EXPORT, SYNC) else ""
        call.deployment = chance.choice([None] * 9 + ["another"])
        call.priority, call.attempts = chance.randrange(2), chance.choice([0, 0, 1])
        call.epoch = call.attempts or None
        call.created_at = now - chance.uniform(4, 5) * HOUR
        call.not_before = call.due_at = now - chance.choice([-1, 0.5, 2, 3]) * HOUR
        call.parked = bool(call.resource) and chance.random() < 0.2
        is_sent = call.kind != "shop.index" and not call.parked and chance.random() < 0.5
        call.sent_at = now - chance.random() * HOUR if is_sent else None
    changed = "kind queue resource deployment priority attempts epoch created_at not_before due_at"
    Operation.objects.bulk_update(calls, [*changed.split(), "parked", "sent_at"])
    kinds("pause", "--queue=slow", "--reason=It is down")


@pytest.mark.parametrize("seed", [1, 2])
def test_each_way_to_count_gives_the_same_numbers(seed):
    vary(seed)
    with statements():
        by_two_scans = fetch_all(backlog._grouped(BACKLOG), backlog.parameters())
        assert set(backlog.count()) == {backlog.Group(**row) for row in by_two_scans}
        whole = {each.kind: each for each in kind_status.list_kinds()}
        for name in (MAIL, EXPORT, SYNC, "shop.index"):
            (alone,) = kind_status.named([name])
            assert (alone, alone.paused_by) == (whole[name], whole[name].paused_by)
        assert kind_status.named([EXPORT, SYNC]) == [whole[EXPORT], whole[SYNC]]
        assert {each.kind: each.paused_by for each in kind_status.controls_of(whole)} == {
            name: each.paused_by for name, each in whole.items()
        }
    reasons = {"deployment", "blocked", "retry", "paused", "resource", "batch"}
    assert {row["reason"] for row in by_two_scans} >= reasons
    assert sum(row["number"] for row in by_two_scans) == 300


def test_a_task_waits_for_a_resource_that_an_earlier_call_of_another_task_will_take():
    store(1, EXPORT, resource="r", not_before=Now() - 2 * HOUR, due_at=Now() - 2 * HOUR)
    store(1, SYNC, resource="r")
    assert [each.held for each in kind_status.named([SYNC])] == [{"resource": 1}]
    assert [each.worker_wait // 3600 for each in kind_status.named([EXPORT])] == [2]


@pytest.mark.quick
@pytest.mark.parametrize("chosen", [{"kinds": "shop.mail"}, {"queue": "mail"}])
def test_pausing_and_resuming_count_nothing(admin_client, chosen):
    store(3, queue="mail")
    argument = chosen.get("kinds", "--queue=mail")
    with statements() as run:
        admin_client.post(PAGE, {**chosen, "reason": "It is down"}, follow=True)
        page = admin_client.post(PAGE, {"end": Pause.objects.get().key, "reason": "r"}, follow=True)
        assert "Resumed: " in page.text
        assert "\tpaused\n" in kinds("pause", argument, "--reason=r").replace("accepting, ", "")
        kinds("resume", argument, "--reason=r")
        assert not [sql for sql in run if COUNT in sql]
        kinds("list")
        assert [sql for sql in run if COUNT in sql]


def test_the_json_of_a_pause_has_the_counts():
    store(3)
    (shown,) = json.loads(kinds("pause", "shop.mail", "--reason=r", "--json"))
    assert (shown["pending"], shown["held"]) == (3, {"paused": 3})


@pytest.mark.parametrize(
    "columns",
    [
        {"queue": "rare", "attempts": 1, "not_before": Now() + HOUR, "due_at": Now() + HOUR},
        {"queue": "rare", "resource": "r", "parked": True},
        {"queue": "rare", "sent_at": Now()},
        {"payload": {"celery": {"sekali": {"queue": "rare"}}}, "sent_at": Now()},
    ],
    ids=["retry", "parked", "published", "only in the payload"],
)
def test_a_queue_with_one_call_behind_many_others_can_be_paused(admin_client, columns):
    for sent_at in (None, Now()):
        store(20, EXPORT, queue="busy", sent_at=sent_at)
        store(1, EXPORT, queue="foreign", sent_at=sent_at, deployment="another")
    store(1, EXPORT, **columns)
    page = admin_client.get(PAGE).text
    offered = [name for name in ("busy", "foreign", "rare") if f'<option value="{name}"' in page]
    assert offered == ["busy", "rare"]
    assert "queue rare\tpaused" in kinds("pause", "--queue=rare", "--reason=It is down")
    assert "held by the pause of queue rare" in kinds("resume", "shop.export", "--reason=r")


def most_rows(work):
    with explained() as run:
        work()
    return max(statement.rows for statement in run)


def test_the_published_calls_of_other_tasks_are_not_read(admin_client):
    store(MANY, queue="mail", sent_at=Now())
    store(2, EXPORT, queue="celery", resource="r", sent_at=Now())
    accepting.backlog(3, "shop.index")

    def read_page():
        page = admin_client.get(f"/admin/operations/kindcontrol/{EXPORT}/change/")
        assert page.context["kind"].status.pending == 2

    def count_for_flower():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(connection, "close", lambda: None)
            assert sum(each["messages"] for each in flower._count(set())) == 3

    for work in (queues.known, read_page, count_for_flower):
        assert most_rows(work) < MANY
    assert most_rows(backlog.count) >= MANY


def test_the_command_pauses_a_declared_queue_without_reading_its_calls():
    store(MANY, queue="mail")
    with statements() as run:
        kinds("pause", "--queue=mail", "--reason=It is down")
        assert not [sql for sql in run if "SELECT DISTINCT kind" in sql]
        kinds("pause", "shop.export", "--reason=Its calls may be routed to that queue")
        assert [sql for sql in run if "SELECT DISTINCT kind" in sql]


@pytest.mark.parametrize("is_atomic", [False, True])
def test_atomic_requests_changes_no_plan_and_keeps_its_own_settings(
    admin_client, monkeypatch, is_atomic
):
    store(MANY)
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", is_atomic)
    plans, settings = [], {}

    def look(execute, sql, parameters, *arguments):
        own = connection.connection.execute
        names = "unnest('{enable_seqscan,enable_sort,jit}'::text[]) AS name"
        is_count = COUNT in sql and "RECURSIVE" not in sql  # a sample is recursive
        if is_count:
            explain = f"EXPLAIN (COSTS OFF) {connection.ops.compose_sql(sql, parameters)}"
            plans.append("\n".join(line for (line,) in own(explain)))
        settings.setdefault(is_count, []).append(
            {value for (value,) in own(f"SELECT current_setting(name) FROM {names}")}
        )
        return execute(sql, parameters, *arguments)

    with connection.execute_wrapper(look):
        assert admin_client.get("/admin/operations/overview/").status_code == 200
    (plan,) = plans
    assert settings[True] == [{"off"}]
    assert settings[False][-1] == settings[False][0] != {"off"}
    assert plan.count("Bitmap Heap Scan on operations_operation") == 1
    assert "Seq Scan on operations_operation" not in plan
    assert "GroupAggregate" not in plan
