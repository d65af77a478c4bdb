"""Schedules that are made at run time, ``overlap`` and the time of a tick."""

import threading
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest
from django.contrib.auth.models import User
from django.core.exceptions import ImproperlyConfigured
from django.db import connection, transaction
from django.db.models import F
from django.db.models.functions import Now
from django.test.utils import CaptureQueriesContext
from django.utils import translation

from operations import UnknownKind, operation, testing
from operations.calling import schedules
from operations.calling.schedules import Scheduler, stored, ticks
from operations.definitions import registry
from operations.models import KindControl, Operation, Schedule, StoredSchedule
from operations.operators.erasure import personal_data
from operations.store.controls import kind_controls, quotas
from operations.store.database import execute, fetch_all
from tests.lab.accepting import operator
from tests.lab.tenants import tenant
from tests.operations.store.steps import in_thread

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]

HOUR = timedelta(hours=1)


@pytest.fixture
def report():
    @operation("t.report", resource="tenant:{tenant}")
    def report(claim, tenant: int, fee: Decimal = Decimal(0)) -> list:
        return [tenant, fee, claim.scheduled_for, translation.get_language()]

    return report


def travel(time=HOUR):
    StoredSchedule.objects.update(next_at=F("next_at") - time, due_at=F("due_at") - time)


def runs():
    while ticks.fire_due():
        pass
    return Operation.objects.count()


def every_hour(report, name="r", tenant=7, **options):
    report.schedule(name, every=HOUR, arguments={"tenant": tenant}, **options)


def copies(count):
    columns = ", ".join(field.column for field in StoredSchedule._meta.fields[2:])
    execute(
        f"INSERT INTO operations_storedschedule (name, {columns}) SELECT 'copy' || n, {columns} "
        "FROM operations_storedschedule, generate_series(1, %(count)s) AS n",
        {"count": count},
    )


@pytest.mark.quick
def test_a_tick_carries_all_that_was_saved(db, report, admin_user, settings):
    settings.SEKALI_MIDDLEWARE = ["operations.middleware.Locale"]
    arguments = {"tenant": 7, "fee": Decimal("1.10")}
    with translation.override("id"):
        report.using(owner=admin_user, scope="s", priority=3).schedule(
            "r", cron="0 9 * * MON", timezone="Asia/Jakarta", arguments=arguments
        )
    assert f"{StoredSchedule.objects.get().next_at:%a %H:%M}" == "Mon 02:00"
    assert (runs(), testing.scheduled(report)) == (0, {"r": arguments})
    travel(1000 * HOUR)
    tick = StoredSchedule.objects.get().next_at
    Scheduler().tick()
    assert Operation.objects.count() == runs() == 1
    row = Operation.objects.get()
    assert (row.owner, row.scope, row.priority, row.resource) == (admin_user, "s", 3, "tenant:7")
    testing.drain()
    assert report.get(row.pk).result == [7, Decimal("1.10"), tick, "id"]


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"cron": ""}, "cron or every"),
        ({"cron": "61 * * * *"}, "cron .* minute"),
        ({"cron": "0 0 30 2 *"}, "cron"),
        ({"cron": 5}, "cron"),
        ({"timezone": "Mars/Olympus"}, "timezone"),
        ({"every": HOUR}, "either"),
        ({"cron": "", "every": 60}, "every"),
        ({"cron": "", "every": timedelta.max}, "every"),
        ({"overlap": "never"}, "overlap"),
        ({"name": "a\0"}, "name"),
        ({"name": "operations.prune"}, "declares"),
        ({"arguments": {}}, "tenant"),
        ({"arguments": {"tenant": "x"}}, "tenant"),
        ({"arguments": [7]}, "arguments"),
    ],
)
def test_a_wrong_option_is_named(db, report, options, named):
    with pytest.raises((TypeError, ValueError), match=named):
        report.schedule(**{"name": "r", "cron": "0 9 * * *", "arguments": {"tenant": 7}} | options)
    assert not StoredSchedule.objects.exists()


def test_options_that_cannot_apply_are_refused(database, report):
    with pytest.raises(TypeError, match="key"):
        every_hour(report.using(key="k"))
    with pytest.raises(ValueError, match="existing user"):
        every_hour(report.using(owner=987654))
    with pytest.raises(ImproperlyConfigured, match="overlap"):
        operation("t.wrong", overlap="never")(lambda: None)
    with pytest.raises(ValueError, match="declares"):
        schedules.delete("operations.prune")
    with transaction.atomic():
        every_hour(report)
        transaction.set_rollback(True)
    assert not StoredSchedule.objects.exists()


@pytest.mark.quick
def test_an_edit_loses_no_due_tick_and_doubles_none(db, report):
    every_hour(report)
    planned = StoredSchedule.objects.get().next_at
    every_hour(report, tenant=8)
    assert StoredSchedule.objects.get().next_at == planned
    travel()
    report.schedule("r", every=3 * HOUR, arguments={"tenant": 9})
    assert (runs(), testing.enqueued(report)[0]["tenant"]) == (1, 9)
    report.schedule("r", every=2 * HOUR, arguments={"tenant": 9})
    travel()
    assert runs() == 1
    travel()
    assert runs() == 2


@pytest.mark.quick
def test_a_schedule_is_read_back(db, report):
    report.schedule("r", cron="@weekly", timezone="Asia/Jakarta", arguments={"tenant": 7, "fee": 1})
    schedules.pause("r")
    found = schedules.get("r")
    assert (found.kind, found.cron, found.timezone) == ("t.report", "0 0 * * SUN", "Asia/Jakarta")
    assert (found.arguments, found.paused) == ({"tenant": 7, "fee": Decimal(1)}, True)
    del registry._kinds["t.report"]
    assert schedules.get("r").arguments["tenant"] == 7
    operation("t.job", every=HOUR)(lambda: None)
    assert (schedules.get("t.job").every, schedules.get("t.job").last_at) == (HOUR, None)
    testing.tick("t.job")
    assert schedules.get("t.job").last_at < schedules.get("t.job").next_at
    assert (schedules.get("operations.prune").kind, schedules.get("typo")) == ("", None)


@pytest.mark.quick
def test_pause_resume_run_now_and_delete(db, report):
    every_hour(report)
    assert [schedules.pause("r"), schedules.pause("r")] == [True, False]
    report.schedule("r", every=HOUR / 2, arguments={"tenant": 7})
    travel()
    assert (runs(), testing.tick("r")) == (0, None)
    by_hand = schedules.run_now("r")
    testing.drain()
    assert report.get(by_hand).result[2] is None
    assert [schedules.resume("r"), schedules.resume("r"), runs()] == [True, False, 1]
    travel()
    assert runs() == 2
    assert [schedules.delete("r"), schedules.delete("r")] == [True, False]
    with pytest.raises(UnknownKind):
        schedules.pause("r")


@pytest.mark.parametrize(("overlap", "expected"), [("skip", [1, 1, 2]), ("allow", [1, 2, 3])])
@pytest.mark.parametrize("is_stored", [True, False])
def test_overlap(db, is_stored, overlap, expected):
    options = {"every": HOUR, "overlap": overlap}
    job = operation("t.job", **({} if is_stored else options))(lambda claim: claim.scheduled_for)
    if is_stored:
        job.schedule("j", **options)
    scheduler, counts = Scheduler(), []
    scheduler.tick()
    for has_ended in (False, False, True):
        if has_ended:
            testing.drain()
        travel()
        Schedule.objects.filter(name="t.job").update(next_at=F("next_at") - HOUR)
        scheduler.tick()
        counts.append(Operation.objects.count())
    assert counts == expected
    assert job.get(Operation.objects.earliest("seq").pk).result < datetime.now(UTC)


@pytest.mark.quick
@pytest.mark.parametrize("name", ["t.job", "stored"])
def test_a_test_fires_the_next_ticks(db, name):
    job = operation("t.job", every=HOUR, overlap="skip")(lambda claim: claim.scheduled_for)
    job.schedule("stored", every=HOUR)
    first = testing.tick(name)
    assert testing.tick(name) is None
    testing.drain()
    third = testing.tick(name)
    testing.drain()
    assert third.result - first.result == 2 * HOUR
    with pytest.raises(UnknownKind):
        testing.tick("typo")


def test_a_schedule_outlives_its_kind_and_follows_a_new_name_and_revision(db, report):
    every_hour(report)
    del registry._kinds["t.report"]
    travel(1000 * HOUR)
    Scheduler().tick()
    assert runs() == 0

    @operation("t.summary", aliases=["t.report"], payload_revision=2)
    def summary(tenant: str | int, fee: Decimal = Decimal(0)) -> int:
        return tenant

    assert runs() == 1
    testing.drain()
    assert summary.get(Operation.objects.get().pk).result == 7


def test_one_schedule_does_not_stop_the_others(db, report, caplog):
    for name in ("fine", "newer", "outdated"):
        every_hour(report, name)
    operation("t.stopped")(lambda: None).schedule("refused", every=HOUR)
    kind_controls.change("t.stopped", operator(), "maintenance", accepting=False)
    StoredSchedule.objects.filter(name="newer").update(payload_revision=2)
    StoredSchedule.objects.filter(name="outdated").update(payload_revision=0, payload={})
    travel()
    assert runs() == 1
    rows = StoredSchedule.objects.order_by("name")
    assert [row.problem[:7] for row in rows] == ["", "Postpon", "Failed ", "Skipped"]
    assert [row.problem_start == row.problem for row in rows] == [True, False, True, True]
    assert [row.name for row in rows if row.next_at < datetime.now(UTC)] == ["newer"]
    assert {"tick_failed", "tick_refused"} <= {record.msg for record in caplog.records}


def test_a_locked_owner_postpones_only_their_tick(database, report):
    user = User.objects.create_user("jane")
    every_hour(report.using(owner=user), "hers")
    every_hour(report, "other")
    travel()
    with transaction.atomic():
        User.objects.select_for_update().get(pk=user.pk)
        thread, results = in_thread(runs)
        thread.join()
    assert results == [1]
    travel(ticks.POSTPONEMENT)
    assert runs() == 2


def test_a_dispatcher_that_dies_in_a_batch_loses_no_tick(db, report, monkeypatch):
    def die(*_):
        raise SystemExit

    every_hour(report)
    travel()
    with monkeypatch.context() as patched, pytest.raises(SystemExit):
        patched.setattr(ticks, "record", die)
        ticks.fire_due()
    assert (Operation.objects.count(), runs()) == (0, 1)


def test_many_due_schedules_fire_once_and_in_turns(database, report, monkeypatch):
    every_hour(report)
    copies(3 * ticks.BATCH)
    travel()
    scheduler = Scheduler()
    with monkeypatch.context() as patched:
        patched.setattr(ticks, "TURN", 0)
        scheduler.tick()
    assert (scheduler.has_more, Operation.objects.count()) == (True, 1)
    together = threading.Barrier(3)
    for thread, results in [in_thread(lambda: (together.wait(60), runs())) for _ in range(3)]:
        thread.join()
        assert not isinstance(results[0], Exception)
    fired = set(StoredSchedule.objects.values_list("last_operation", flat=True))
    assert fired == set(Operation.objects.values_list("pk", flat=True))
    assert len(fired) == 3 * ticks.BATCH + 1


@pytest.mark.parametrize("overlap", ["allow", "skip"])
def test_a_batch_of_ticks_costs_a_few_statements(db, report, overlap, admin_user, monkeypatch):
    monkeypatch.setattr(ticks, "TURN", 600)
    every_hour(report.using(owner=admin_user), overlap=overlap)
    copies(2 * ticks.BATCH - 2)
    for rounds in (1, 1 if overlap == "skip" else 2):
        travel()
        with CaptureQueriesContext(connection) as statements:
            assert runs() == rounds * (2 * ticks.BATCH - 1)
        assert len(statements) < 20


def test_each_tick_of_a_batch_has_its_own_owner_and_limits(db, report, settings):
    jane, john = User.objects.create_user("jane"), User.objects.create_user("john")
    every_hour(report.using(owner=jane), "shed")
    every_hour(report.using(owner=john, scope='"s"', priority=2), "his", tenant=1)
    every_hour(report, "ours", tenant=2)
    KindControl.objects.create(kind="t.report", shed_until=Now() + HOUR, shed_owners=[str(jane.pk)])
    travel()
    runs()
    rows = Operation.objects.values_list("owner", "scope", "priority", "resource")
    assert set(rows) == {(john.pk, '"s"', 2, "tenant:1"), (None, "", 0, "tenant:2")}
    settings.SEKALI_OWNER_OPEN = 1
    quotas.forget()
    travel()
    assert runs() == 3
    problems = StoredSchedule.objects.filter(problem__startswith="Skipped")
    assert {row.name for row in problems} == {"shed", "his"}


def test_ticks_are_debounced(db):
    @operation("t.index", unique="u", debounce=HOUR)
    def index(n: int) -> None: ...

    for n in (1, 2):
        index.schedule(f"s{n}", every=HOUR, arguments={"n": n})
    travel()
    assert (runs(), testing.enqueued(index)) == (1, [{"n": 2}])
    assert Operation.objects.get().asleep


@pytest.mark.parametrize("count", [3_000, 100_000])
def test_schedules_that_cannot_fire_are_not_read(db, report, count):
    def pages_read():
        explain = f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {stored.KINDS_WITH_TICKS}"
        plan = fetch_all(explain, {"kinds": ["t.report"]})[0]["QUERY PLAN"][0]["Plan"]
        return plan["Shared Hit Blocks"] + plan["Shared Read Blocks"]

    every_hour(report)
    copies(count)
    gone = StoredSchedule.objects.filter(name__startswith="copy1")
    gone.update(kind="t.gone", due_at=F("due_at") - 2 * HOUR)
    execute("ANALYZE operations_storedschedule", {})
    assert pages_read() < 10
    connection.check_constraints()
    execute("DROP INDEX operations_ticks", {})
    assert pages_read() > 30


def test_schedules_are_exported_and_go_with_their_owner(db, report):
    jane, john = User.objects.create_user("jane"), User.objects.create_user("john")
    for name, owner in (("hers", jane), ("his", john), ("ours", None)):
        every_hour(report.using(owner=owner), name)
    assert [row["name"] for row in personal_data.export_schedules(jane.pk)] == ["hers"]
    personal_data.erase(jane.pk)
    john.delete()
    assert list(testing.scheduled(report)) == ["ours"]


def test_ticks_follow_the_options_of_their_kind(db):
    @operation("t.sync", unique="{account}", rate="1/s", rate_key="{account}", expires=HOUR)
    def sync(account: int) -> None: ...

    for name, account in (("a", 1), ("b", 1), ("c", 2)):
        sync.schedule(name, every=HOUR, arguments={"account": account})
    travel()
    assert runs() == 2
    expiring = Operation.objects.filter(expires_at__isnull=False)
    assert len(set(expiring.values_list("rate_key"))) == 2


@pytest.fixture
def of_north(db, report, settings):
    settings.SEKALI_MIDDLEWARE = ["tests.lab.tenants.Middleware"]
    with tenant("north"):
        every_hour(report.using(scope="north/reports"))


@pytest.mark.parametrize("action", ["pause", "resume", "run_now", "fire_early", "delete"])
def test_a_tenant_changes_only_its_own_schedule(of_north, action):
    with tenant("south"):
        assert schedules.get("r") is None
        with pytest.raises(ValueError, match="another tenant"):
            getattr(schedules, action)("r")
    assert not schedules.get("r").paused  # outside a tenant
    assert not Operation.objects.exists()
    with tenant("north"):
        assert schedules.get("r").arguments["tenant"] == 7
        getattr(schedules, action)("r")


@pytest.mark.parametrize(
    ("caller", "scope", "name"),
    [
        ("south", "", "r"),
        ("northern", "", "r"),
        ("south", "north/reports", "r"),
        ("south", "north", "new"),
        ("", "south", "r"),
    ],
)
def test_a_tenant_saves_no_schedule_of_another(of_north, report, caller, scope, name):
    before = list(StoredSchedule.objects.values())
    with tenant(caller), pytest.raises(ValueError, match="another tenant"):
        every_hour(report.using(scope=scope), name, tenant=8)
    assert list(StoredSchedule.objects.values()) == before


@pytest.mark.parametrize(("caller", "scope"), [("north", ""), ("", "north/other"), ("", "")])
def test_its_tenant_and_code_outside_tenants_replace_a_schedule(of_north, report, caller, scope):
    with tenant(caller):
        every_hour(report.using(scope=scope), tenant=8)
    row = StoredSchedule.objects.get()
    assert (row.scope, row.payload["tenant"]) == (scope or caller, 8)


def test_a_schedule_belongs_to_its_schema_without_middleware(db, report, monkeypatch):
    monkeypatch.setattr(connection, "schema_name", "north", raising=False)
    every_hour(report)
    connection.schema_name = "south"
    with pytest.raises(ValueError, match="another tenant"):
        every_hour(report)
    connection.schema_name = "public"
    assert schedules.delete("r")
