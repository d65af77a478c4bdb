"""One operation per tick: with many dispatchers, across DST, downtime and deploys."""

import threading
from datetime import datetime, timedelta

import pytest
from django.db.models import F
from django.utils import timezone

from operations import operation
from operations.calling import schedules
from operations.calling.schedules import Scheduler, Timetable, ticks
from operations.definitions import registry
from operations.definitions.cron import ambiguity
from operations.definitions.timetable import timetable_problems
from operations.engine.broker import get_broker
from operations.models import Operation, Schedule
from operations.operators.diagnostics.checks import check_cron
from operations.running.dispatch.dispatcher import Dispatcher
from operations.store.controls import kind_controls
from tests.lab.accepting import backlog, operator
from tests.lab.waiting import wait_until
from tests.operations.store.steps import in_thread

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]

NAME = "test.report"
HOUR = timedelta(hours=1)


@pytest.mark.parametrize(
    ("cron", "start", "expected"),
    [
        pytest.param("30 2 * * *", "03-07T12:00", "03-08T07:00 03-09T06:30", id="skipped time"),
        pytest.param("0,30 2 * * *", "03-07T12:00", "03-08T07:00 03-09T06:00", id="two skipped"),
        pytest.param("30 1 * * *", "10-31T12:00", "11-01T05:30 11-02T06:30", id="repeated time"),
        pytest.param("30 1 * * *", "11-01T06:10", "11-02T06:30", id="start in the second pass"),
        pytest.param(
            "30 * * * *", "11-01T05:00", "11-01T05:30 11-01T06:30 11-01T07:30", id="hourly"
        ),
        pytest.param("0 0 13 * FRI", "01-08T00:00", "01-09T05:00 01-13T05:00", id="either day"),
    ],
)
def test_ticks_in_new_york_by_their_time_in_utc(cron, start, expected):
    timetable = Timetable(cron=cron, timezone="America/New_York")
    tick = datetime.fromisoformat(f"2026-{start}Z")
    for time in expected.split():
        tick = timetable.next_after(tick)
        assert tick == datetime.fromisoformat(f"2026-{time}Z")


@pytest.mark.parametrize(
    ("written", "stored"),
    [
        ("@weekly", "0 0 * * SUN"),
        (" @Daily ", "0 0 * * *"),
        ("0 9 * * SAT-SUN", "0 9 * * SAT,SUN"),
        ("0 9 ? nov-Feb friday-Monday,3", "0 9 * NOV,DEC,JAN,FEB FRI,SAT,SUN,MON,3"),
        ("0 22-06/2 * * 7-1", "0 22,0,2,4,6 * * SUN,MON"),
        ("0  9-17 L * mon-7", "0  9-17 L * mon-7"),
    ],
)
def test_cron_with_one_meaning_is_stored_spelled_out(written, stored):
    assert list(timetable_problems(None, written, "")) == []
    assert Timetable.of(None, written, "").cron == stored


@pytest.mark.parametrize("cron", ["@reboot", "0 24-2 * * *", "0 9 * * SAT-", "0 9 * * 6-0/0"])
def test_cron_without_a_meaning_is_refused(cron):
    assert [option for option, _ in timetable_problems(None, cron, "")] == ["cron"]


def test_cron_that_misleads_is_recognized():
    misleading = ["*/90 * * * *", "5/45 * * * *", "0 */36 * * *", "0 0 */30 * *", "0 9 * * */14"]
    assert all(map(ambiguity, [*misleading, "0 0 1 */18 *", "0 9 * * * *"]))
    clear = ["*/60 * * * *", "*/7 */12 */2 */6 *", "0 */24 * * *", "0-59/45 * * * *", "@daily", ""]
    assert not any(map(ambiguity, clear))


def deploy(name=NAME, **options):
    """Start the scheduler of a version that declares the kind with these options."""
    registry._kinds.clear()

    @operation(name, **options)
    def report() -> None: ...

    scheduler = Scheduler()
    scheduler.tick()
    scheduler._next_declaration = float("inf")  # the next version replaces the registry
    return scheduler


def travel(time, name=NAME):
    columns = ("next_at", "last_at", "declared_at")
    Schedule.objects.filter(name=name).update(**{column: F(column) - time for column in columns})


def runs_after(*schedulers):
    for scheduler in schedulers:
        scheduler.tick()
    return Operation.objects.count()


@pytest.mark.quick
def test_a_tick_gives_one_operation_with_many_dispatchers(database):
    schedulers = [deploy(every=HOUR) for _ in range(4)]
    assert runs_after(*schedulers) == 0
    together = threading.Barrier(len(schedulers))
    for tick in range(1, 4):
        travel(HOUR)
        threads = [in_thread(lambda s=s: (together.wait(60), s.tick())[1]) for s in schedulers]
        for thread, results in threads:
            thread.join()
            assert results == [None]
        assert Operation.objects.count() == tick
    assert Schedule.objects.get(name=NAME).last_operation == Operation.objects.latest("seq").id


@pytest.mark.quick
def test_after_downtime_there_is_one_run_and_the_phase_stays(db):
    deploy(every=HOUR)
    planned = Schedule.objects.get(name=NAME).next_at
    travel(1000 * HOUR)
    assert runs_after(deploy(every=HOUR), deploy(every=HOUR)) == 1
    assert Schedule.objects.get(name=NAME).next_at == planned


@pytest.mark.quick
def test_a_dispatcher_that_dies_before_its_commit_loses_no_tick(db, monkeypatch):
    scheduler, run = deploy(every=HOUR), ticks.record
    travel(HOUR)

    def die(*outcomes):
        run(*outcomes)
        raise SystemExit

    with monkeypatch.context() as patched, pytest.raises(SystemExit):
        patched.setattr(ticks, "record", die)
        scheduler.tick()
    assert (runs_after(), runs_after(scheduler)) == (0, 1)


def test_the_newer_definition_decides_and_keeps_a_due_tick(db):
    old = deploy(every=HOUR)
    travel(HOUR)
    new = deploy(every=3 * HOUR)
    assert runs_after(old, new) == 1
    travel(2 * HOUR)
    assert runs_after(old, new) == 1
    travel(HOUR)
    assert (runs_after(old), runs_after(new)) == (1, 2)


def test_a_definition_comes_back_only_when_the_other_version_is_gone(db):
    scheduler = deploy(every=HOUR)
    row = Schedule.objects.filter(name=NAME)
    row.update(definition="other", declared_at=timezone.now() + HOUR)
    scheduler._declare()
    assert row.get().definition == "other"
    travel(2 * HOUR)
    scheduler._declare()
    assert row.get().definition == "every 1:00:00"


def test_a_renamed_kind_keeps_its_schedule(db):
    old, new = deploy(every=HOUR), deploy("test.summary", every=HOUR, aliases=[NAME])
    travel(HOUR)
    travel(HOUR, "test.summary")
    assert runs_after(new, old) == 1
    assert Operation.objects.get().kind == "test.summary"


def test_a_removed_schedule_does_not_fire_and_is_forgotten_later(db):
    deploy(every=HOUR)
    travel(24 * HOUR)
    assert runs_after(deploy()) == 0
    assert Schedule.objects.filter(name=NAME).exists()
    travel(7 * 24 * HOUR)
    deploy()
    assert not Schedule.objects.filter(name=NAME).exists()


def test_code_with_a_misleading_cron_starts_with_a_warning(db):
    deploy(cron="*/90 * * * *")
    assert Schedule.objects.get(name=NAME).next_at.minute == 0
    (message,) = check_cron()
    assert "every 90 minutes" in message.msg
    assert not message.is_serious()
    with pytest.warns(UserWarning, match="six fields"):
        operation("test.job")(lambda: None).schedule("job", cron="0 9 * * * *")
    assert schedules.get("job").next_at.minute == 9


@pytest.mark.quick
def test_cron_uses_the_time_zone_of_the_project(db, settings):
    settings.TIME_ZONE = "Asia/Jakarta"
    deploy(cron="30 2 * * *")
    assert f"{Schedule.objects.get(name=NAME).next_at:%H:%M %Z}" == "19:30 UTC"


@pytest.mark.quick
def test_a_paused_schedule_skips_its_ticks_and_can_be_run_by_hand(db):
    scheduler = deploy(every=HOUR)
    assert schedules.pause(NAME)
    travel(HOUR)
    assert runs_after(scheduler, deploy(every=HOUR)) == 0
    assert schedules.run_now(NAME) == Operation.objects.get().id
    assert schedules.resume(NAME)
    assert runs_after(scheduler) == 1
    travel(HOUR)
    assert runs_after(scheduler) == 2


def test_a_kind_that_accepts_nothing_skips_the_tick(db, caplog):
    scheduler = deploy("test.refused", every=HOUR)
    kind_controls.change("test.refused", operator(), "maintenance", accepting=False)
    travel(HOUR, "test.refused")
    assert runs_after(scheduler, scheduler) == 0
    assert caplog.text.count("tick_refused") == 1


def test_with_unique_ticks_do_not_pile_up(db):
    scheduler = deploy(every=HOUR, unique="report")
    for _ in range(3):
        travel(HOUR)
        assert runs_after(scheduler) == 1


@pytest.mark.usefixtures("database", "broker", "locks", "cache_server")
def test_the_dispatcher_does_the_housekeeping(caplog):
    backlog(3, state="cancelled")
    Scheduler().tick()
    for name in schedules.CHORES:
        travel(24 * HOUR, name)
    Dispatcher(get_broker()).run(lambda _: True)
    wait_until(lambda: all(thread.name not in schedules.CHORES for thread in threading.enumerate()))
    assert not Operation.objects.filter(state="cancelled").exists()
    assert Schedule.objects.filter(name__in=schedules.CHORES, last_at__isnull=False).count() == 2
    assert "housekeeping_failed" not in caplog.text
