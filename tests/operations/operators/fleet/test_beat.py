"""Each tick makes one call, however many beats run."""

import json
import random
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from tempfile import TemporaryDirectory
from textwrap import dedent
from types import SimpleNamespace
from unittest import mock
from zoneinfo import ZoneInfo

import pytest
from celery import beat
from celery.schedules import crontab, schedule
from django.db import ProgrammingError
from django.db.models.functions import Now
from sentry_sdk.integrations.celery.beat import _apply_crons_data_to_schedule_entry

from operations import DatabaseUnavailable, testing
from operations.calling.submission import Submission
from operations.celery.beat import entries, process, ticks
from operations.celery.caller import inserting
from operations.celery.calls.publishing import Ticket
from operations.celery.main import consuming, writes
from operations.celery.main.verdicts import Verdict
from operations.formats.celery_kinds import NEXT_TICK
from operations.models import DeadLetter, Operation
from operations.models.node import BeatEntry
from operations.operators.dead_letters.no_retry import why_no_retry
from operations.store.controls import kind_controls
from operations.store.ended import dead_letters
from tests.lab.accepting import operator
from tests.lab.durable import declare
from tests.lab.durable.applications import SITE
from tests.lab.durable.bulk_runs import command
from tests.lab.durable.echo_app import take

pytestmark = pytest.mark.slow

YEARLY = crontab(0, 0, day_of_month=1, month_of_year=1)
YEAR = timedelta(days=366)


@pytest.fixture
def app(mail_task):
    mail_task.app.conf.result_expires = None
    return mail_task.app


def start_beat(app, when, ago, names=("report",), *, is_wrapped=True, task="shop.mail", **more):
    """A beat that has made its calls, which it had last made some time ago."""
    entry = {"task": task, "schedule": when, "last_run_at": datetime.now(UTC) - ago}
    app.conf.beat_schedule = dict.fromkeys(names, entry | more)
    with TemporaryDirectory() as directory:  # Celery's default scheduler keeps a file
        scheduler = beat.PersistentScheduler(app, schedule_filename=f"{directory}/schedule")
        diary = process.Diary(scheduler) if is_wrapped else None
        for _ in names:
            scheduler.tick()
        scheduler.connection.release()
        scheduler.close()
    return diary


@pytest.mark.quick
@pytest.mark.parametrize(("is_wrapped", "calls"), [(True, 2), (False, 6)])
@pytest.mark.parametrize("when", [YEARLY, YEAR], ids=["crontab", "interval"])
def test_beats_with_different_last_runs_make_one_call_for_each_entry(app, when, is_wrapped, calls):
    for years in (1, 1, 30):
        start_beat(app, when, years * YEAR, ("first", "second"), is_wrapped=is_wrapped)
    assert Operation.objects.count() == calls


@pytest.mark.quick
def test_the_second_beat_records_the_call_of_the_first(app):
    start_beat(app, YEARLY, YEAR)
    start_beat(app, YEARLY, YEAR).write()
    assert BeatEntry.objects.get().last_task_id == Operation.objects.get().payload["celery"]["id"]


@pytest.mark.parametrize(
    "difference",
    [
        {"args": ["other"]},
        {"args": [beat.BeatLazyFunc(str, "other")]},
        {"options": {"queue": "other"}},
        {"options": {"scope": "other"}},
        {"options": {"headers": {"tenant": "other"}}},
    ],
)
def test_entries_of_one_name_join_only_if_their_calls_agree(app, difference):
    for more in ({}, difference, {}):
        start_beat(app, YEARLY, YEAR, **more)
    assert Operation.objects.count() == 2


TUNED = [{"expires": 3600}, {"priority": 3}, {"time_limit": 60, "soft_time_limit": 50}]


@pytest.mark.parametrize("options", [*([{}, each] for each in TUNED), [*TUNED, {}]])
def test_entries_that_differ_only_in_how_their_call_runs_make_one(app, options):
    for each in options:
        start_beat(app, YEARLY, YEAR, options=dict(each))
    assert Operation.objects.count() == 1


@pytest.mark.parametrize("options", [{}, *TUNED])
@pytest.mark.parametrize("old_is_first", [True, False])
def test_a_beat_that_agrees_with_nobody_repeats_no_tick_of_the_same_entry(
    app, options, old_is_first
):
    """So it is with a beat of 0.18.0, and with one that cannot reach the database."""
    alone = mock.patch.object(process.Diary, "_agree", lambda _self, _entry, _tick, _app, *own: own)
    for is_old in (old_is_first, not old_is_first):
        with alone if is_old else nullcontext():
            start_beat(app, YEARLY, YEAR, options=dict(options))
    assert Operation.objects.count() == 1


def test_a_tick_does_not_take_the_keys_of_the_one_before(app):
    for period in (YEAR, 2 * YEAR):
        start_beat(app, period, 3 * YEAR, options={"expires": period.days})
    assert Operation.objects.count() == 2


def test_sentrys_monitoring_does_not_change_the_key_of_a_tick(app):
    """Sentry leaves the headers of each check-in in the entry's options."""
    for earlier_ticks in range(3):
        options = {"headers": {"tenant": "acme"}}
        entry = SimpleNamespace(name="report", schedule=YEARLY, options=options)
        sentry = SimpleNamespace(monitor_beat_tasks=True, exclude_beat_tasks=None)
        for _ in range(earlier_ticks):
            _apply_crons_data_to_schedule_entry(SimpleNamespace(app=app), entry, sentry)
            assert len(options["headers"]) > 1
        start_beat(app, YEARLY, YEAR, options=options)
    assert Operation.objects.count() == 1


def test_a_route_from_the_settings_tells_two_calls_apart(app):
    for host in ("one", "two", "one"):
        app.conf.task_routes = {"shop.mail": {"queue": host}}
        app.amqp.flush_routes()
        app.amqp.router = app.amqp.Router()
        start_beat(app, YEARLY, YEAR)
    assert sorted(Operation.objects.values_list("queue", flat=True)) == ["one", "two"]


def test_a_call_that_joins_another_is_logged(app, caplog):
    caplog.set_level("INFO")
    for _ in range(2):
        start_beat(app, YEARLY, YEAR)
    [line] = [each for each in caplog.records if each.msg.startswith("beat_call_joined")]
    assert (line.entry, line.joined) == ("report", Operation.objects.get().task_id)


@pytest.fixture
def poll(app, settings):
    """A task that is safe to repeat, whose first retry would come after two hours."""
    settings.SEKALI_RETRY_BACKOFF = (7200,)

    def poll():
        raise ConnectionError

    return declare(app, poll, name="shop.poll", sekali={"rerun_lost": True})


IN_SIX_MONTHS = crontab(0, 0, day_of_month=1, month_of_year=(datetime.now(UTC).month + 5) % 12 + 1)


@pytest.mark.parametrize(
    ("when", "state"),
    [
        (YEAR, "pending"),
        (IN_SIX_MONTHS, "pending"),
        (timedelta(hours=1), "dead"),
        (crontab(0), "dead"),
    ],
)
def test_no_default_retry_comes_after_the_next_tick_of_two_beats(app, poll, when, state):
    for years in (1, 2):
        start_beat(app, when, years * YEAR, task=poll.name)
    testing.drain(raise_errors=False)
    assert set(Operation.objects.values_list("state", flat=True)) == {state}
    assert Operation.objects.count() == 1 or state == "dead"  # an hour may have ended meanwhile


def test_a_replay_and_a_copy_ignore_the_old_tick(app, poll):
    start_beat(app, timedelta(hours=1), YEAR, task=poll.name)
    testing.drain(raise_errors=False)
    letter = DeadLetter.objects.get()
    assert "after beat's next call" in why_no_retry(letter)
    assert dead_letters.replay(letter.pk, by=None, reason="It is back.")
    testing.drain()
    assert Operation.objects.get().history.latest("epoch").outcome == "retry"
    command("calls", "cancel", letter.operation_id, "--reason=test")
    command("calls", "run-again", letter.operation_id, "--reason=test")
    testing.drain()
    assert Operation.objects.exclude(pk=letter.operation_id).get().history.get().outcome == "retry"


def test_the_calls_of_other_tasks_get_no_header_for_the_next_tick(app, poll):
    for task in "shop.mail", poll.name:
        start_beat(app, YEARLY, YEAR, task=task)
    calls = Operation.objects.order_by("seq")
    assert [NEXT_TICK in each.payload["celery"] for each in calls] == [False, True]


def test_a_beat_never_joins_its_own_call(app, monkeypatch):
    monkeypatch.setattr(process, "OWN_KEYS", 2)
    app.conf.beat_schedule = {"report": {"task": "shop.mail", "schedule": YEARLY}}
    process.Diary(scheduler := beat.Scheduler(app))
    for _ in range(2):
        for _ in range(3):  # the ticks of a frequent entry
            scheduler.reserve(beat.ScheduleEntry("often", schedule=1, app=app))
        scheduler.schedule["report"].last_run_at = datetime.now(UTC) - YEAR
        scheduler.populate_heap()
        scheduler.tick()
    scheduler.connection.release()
    assert Operation.objects.count() == 2


@pytest.mark.parametrize(("minutes", "count"), [(3, 1), (60, 2)])
def test_beats_may_disagree_on_the_count_of_runs_only_after_a_recent_run(app, minutes, count):
    now, keys = datetime.now(UTC), set()
    entry = beat.ScheduleEntry("often", schedule=60, app=app)
    entry.model = SimpleNamespace(pk=1, date_changed=now)
    entry.last_run_at = now - timedelta(minutes=minutes)
    for entry.total_run_count in (7, 9):
        keys.add(ticks.key_of(app, entry, now, ""))
    assert len(keys - {None}) == count


def test_a_one_off_entry_keeps_its_key_however_late_a_killed_beat_returns(app):
    saved_at = datetime.now(UTC)
    entry = beat.ScheduleEntry("once", schedule=60, last_run_at=saved_at, app=app)
    entry.model = SimpleNamespace(pk=1, date_changed=saved_at, one_off=True)
    first, later = (ticks.key_of(app, entry, saved_at + timedelta(minutes=n), "") for n in (1, 60))
    assert first is not None
    assert first == later


@pytest.mark.parametrize(
    ("when", "since", "due"),
    [
        # The clocks go from 03:00 back to 02:00 at 01:00 UTC.
        (crontab(), "10-25T00:59:00.2", "10-25T01:00"),
        (crontab(minute=15), "10-25T00:15", "10-25T01:15"),
        (crontab(minute=30, hour=2), "10-25T00:30", "10-26T01:30"),
        (schedule(3600), "10-25T00:30", "10-25T01:30"),
        # They skip from 02:00 to 03:00 at 01:00 UTC.
        (crontab(), "03-29T00:59", "03-29T01:00"),
        (crontab(minute=30, hour=2), "03-28T01:30", "03-30T00:30"),
        (crontab(0, 0, day_of_week="mon"), "03-27T23:00", "03-29T22:00"),
        (crontab(0, 0, day_of_week="fri", day_of_month=13), "03-13T12:00", "11-12T23:00"),
        (crontab(0, 0, day_of_month=29, month_of_year=2, day_of_week="mon"), "01-01T00:00", None),
    ],
)
def test_the_next_call_is_due_by_the_clock(when, since, due):
    when.tz = ZoneInfo("Europe/Berlin")
    since, due = (each and datetime.fromisoformat(f"2026-{each}Z") for each in (since, due))
    assert entries.next_run(when, since) == due


def test_a_restart_without_beats_file_does_not_put_off_the_due_time(app):
    hour = timedelta(hours=1)
    start_beat(app, hour, timedelta(0)).write()
    BeatEntry.objects.update(due_at=Now() - hour)
    start_beat(app, hour, timedelta(0)).write()
    assert [each.is_overdue for each in entries.entries()] == [True]
    start_beat(app, hour, 2 * hour).write()
    assert [each.is_overdue for each in entries.entries()] == [False]


def test_a_restart_does_not_count_a_failed_call_as_made(app):
    with mock.patch.object(Submission, "accept", side_effect=ValueError):
        start_beat(app, YEAR, 2 * YEAR).write()
    start_beat(app, YEAR, timedelta(0), total_run_count=1).write()  # as beat's file has it
    assert [(each.is_overdue, each.last_at) for each in entries.entries()] == [(True, None)]
    start_beat(app, YEAR, 2 * YEAR).write()
    assert [each.is_overdue for each in entries.entries()] == [False]


def test_a_scheduler_may_have_a_model_that_is_not_djangos(app, caplog):
    process.Diary(type("Scheduler", (beat.Scheduler,), {"Model": object})(app)).write()
    assert "beat_not_recorded" not in caplog.text


def test_the_calls_of_a_unique_task_do_not_pile_up(app):
    @app.task(name="shop.sync", sekali={"unique": "all"}, shared=False)
    def sync():
        pass

    start_beat(app, YEARLY, YEAR, ("first", "second"), task=sync.name)
    assert Operation.objects.count() == 1


def test_an_operator_can_refuse_the_calls_of_beat(app, monkeypatch):
    monkeypatch.setattr("operations.calling.submission._refused_until", {})
    kind_controls.change("celery:shop.mail", operator(), "a backlog", accepting=False)
    start_beat(app, YEARLY, YEAR).write()
    assert (Operation.objects.count(), BeatEntry.objects.get().error) == (0, "NotAccepting")


def test_another_deployment_makes_its_own_call(app, settings):
    for settings.SEKALI_DEPLOYMENT in ("staging", "production"):
        start_beat(app, YEARLY, YEAR)
    assert Operation.objects.count() == 2


@pytest.mark.quick
def test_during_an_outage_each_beat_sends_its_call(app, broker):
    broker.flush()
    with mock.patch.object(Submission, "accept", side_effect=DatabaseUnavailable):
        for _ in range(2):
            start_beat(app, YEARLY, YEAR)
    assert (len(take(app)), Operation.objects.count()) == (2, 0)


def tick_in_outage(app, options, /, **entry):
    """Let beat call a task with these options, and return the task."""

    @app.task(name="shop.nightly_import", sekali=options, shared=False)
    def nightly_import():
        pass

    take(app)
    with mock.patch.object(inserting, "insert", side_effect=DatabaseUnavailable):
        diary = start_beat(app, YEARLY, YEAR, task=nightly_import.name, **entry)
        with pytest.raises(DatabaseUnavailable):  # any other caller can handle the error
            nightly_import.delay()
    diary.write()
    return nightly_import


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"steps": True},
        {"atomic": True},
        {"expires": YEAR},
        {"resource": "import", "rate": "1/m"},
        {"resource": "import", "order": "fifo"},
    ],
)
def test_a_worker_stores_the_tick_of_an_outage(app, options):
    task = tick_in_outage(app, options)
    (message,) = take(app)
    assert (Operation.objects.count(), BeatEntry.objects.get().error) == (0, "")
    assert consuming._verdict(task, message, None) is Verdict.RUN
    row = Operation.objects.get(pk=Ticket.read(message.headers).id)
    assert row.resource == options.get("resource", "")


@pytest.mark.parametrize("is_redelivered", [False, True])
def test_two_beats_do_not_repeat_an_atomic_task_in_an_outage(app, is_redelivered):
    task = tick_in_outage(app, {"atomic": True})
    with mock.patch.object(inserting, "insert", side_effect=DatabaseUnavailable):
        start_beat(app, YEARLY, YEAR, task=task.name)
    first, second = take(app)
    second.delivery_info["redelivered"] = is_redelivered
    assert consuming._verdict(task, first, None) is Verdict.RUN
    assert consuming._verdict(task, second, None) is Verdict.DROP
    start_beat(app, YEARLY, YEAR, task=task.name)  # this one is late, and reaches the database
    assert (len(take(app)), Operation.objects.count()) == (0, 1)


def test_a_tick_is_not_repeated_if_only_one_beat_has_reached_the_database(app):
    task = tick_in_outage(app, {"atomic": True})
    (message,) = take(app)
    start_beat(app, YEARLY, YEAR, task=task.name)
    assert consuming._verdict(task, message, None) is Verdict.DROP
    assert Operation.objects.count() == 1


def test_a_tick_that_the_database_rejects_waits_instead_of_losing_its_options(
    app, caplog, monkeypatch
):
    monkeypatch.setattr(consuming, "_AFTER_REJECTION", 0)
    task = tick_in_outage(app, {"atomic": True})
    (message,) = take(app)
    with mock.patch.object(Submission, "accept", side_effect=ProgrammingError):
        assert consuming._verdict(task, message, mock.Mock()) is Verdict.LATER
        writes.catch_up()
        assert consuming._verdict(task, message, mock.Mock()) is Verdict.LATER
    assert "call_not_stored" in caplog.text
    assert consuming._verdict(task, message, None) is Verdict.RUN
    assert Operation.objects.count() == 1


def test_the_ticks_of_a_unique_task_merge_after_an_outage(app):
    task = tick_in_outage(app, {"unique": "import"})
    with mock.patch.object(inserting, "insert", side_effect=DatabaseUnavailable):
        start_beat(app, YEARLY, YEAR, task=task.name)
    verdicts = [consuming._verdict(task, message, None) for message in take(app)]
    assert (verdicts, Operation.objects.count()) == ([Verdict.RUN, Verdict.DROP], 1)


def test_a_tick_of_an_outage_keeps_its_scope(app):
    task = tick_in_outage(app, {}, options={"scope": "acme"})
    assert consuming._verdict(task, *take(app), None) is Verdict.RUN
    assert Operation.objects.get().scope == "acme"


def test_a_tick_on_which_beats_cannot_agree_is_sent_in_an_outage_too(app, monkeypatch):
    monkeypatch.setattr(ticks, "key_of", lambda *_: None)  # as for a solar schedule
    task = tick_in_outage(app, {"steps": True})
    assert consuming._verdict(task, *take(app), None) is Verdict.RUN
    assert Operation.objects.count() == 1


@pytest.mark.parametrize("day", [(3, 29), (10, 25), (6, 1)], ids=["spring", "autumn", "summer"])
@pytest.mark.parametrize("when", [{"minute": "*/20"}, {"minute": 30, "hour": 2}, 1700])
def test_two_beats_agree_and_miss_no_call_also_when_the_clocks_change(app, when, day):
    app.conf.timezone = zone = ZoneInfo("Europe/Berlin")
    start, pauses = datetime(2026, *day, tzinfo=UTC) - timedelta(hours=1), random.Random(0)
    clock = mock.Mock(wraps=datetime)
    options = {"app": app, "nowfun": lambda: clock.now().astimezone(zone)}
    when = schedule(when, **options) if isinstance(when, int) else crontab(**when, **options)

    def keys_of_a_beat():
        clock.now.return_value, keys = start, []
        entry = beat.ScheduleEntry("report", schedule=when, app=app)
        while clock.now() < start + timedelta(hours=5):
            clock.now.return_value += timedelta(seconds=pauses.uniform(1, 120))
            if entry.is_due()[0]:
                due, entry = entry, next(entry)
                keys.append(ticks.key_of(app, due, entry.last_run_at, ""))
        return keys

    with mock.patch.object(entries, "datetime", clock):
        first, second = keys_of_a_beat(), keys_of_a_beat()
    assert 0 < len(first) == len(set(first) - {None})
    assert len({*first, *second}) <= max(len(first), len(second)) + isinstance(when, schedule)


def test_an_entry_that_only_the_old_beat_had_is_pruned_once_nobody_calls_it(app, monkeypatch):
    monkeypatch.setattr(process, "PRUNE_INTERVAL", 0)
    new = start_beat(app, YEARLY, YEAR, ["kept"])
    new.write()
    start_beat(app, YEARLY, YEAR, ["kept", "removed"]).write()
    new.write()
    assert BeatEntry.objects.count() == 2
    BeatEntry.objects.update(due_at=Now() - entries.GRACE / 2)
    new.write()
    assert BeatEntry.objects.get().name == "kept"


TWO_BEATS = f"""
import json, {SITE}.worker
from celery import current_app
from django.core.management import call_command
from django_celery_beat.models import ClockedSchedule, CrontabSchedule, IntervalSchedule
from django_celery_beat.models import PeriodicTask
from django_celery_beat.schedulers import DatabaseScheduler
from operations.celery.beat import process
from operations.store.controls import kind_controls
from operations.models import Operation
from operations.models.node import BeatEntry

call_command("migrate", "django_celery_beat", verbosity=0)
current_app.conf.result_expires = None
process.PRUNE_INTERVAL = 0
long_ago = "2020-01-01T00:00Z"
clocked = ClockedSchedule.objects.create(clocked_time=long_ago)
yearly = CrontabSchedule.objects.create(minute=0, hour="0,1", day_of_month=1, month_of_year=1)
create = PeriodicTask.objects.create
once = create(name="once", task="echo", queue="once", clocked=clocked, one_off=True)
create(name="yearly", task="echo", queue="yearly", crontab=yearly, last_run_at=long_ago)

def run_beat():
    scheduler = DatabaseScheduler(current_app)
    scheduler.sync = scheduler._dirty.clear  # it is killed before it has saved anything
    diary = process.Diary(scheduler)
    for _ in range(4):
        scheduler.tick()
    diary.write()
    seen.append(sorted(Operation.objects.values_list("queue", flat=True)))
    return diary

seen = []
run_beat()
run_beat()
once.save()
diary = run_beat()
daily = IntervalSchedule.objects.create(every=1000, period="days")
for at_once in ["start_time", "last_run_at"] * 2:
    anew = create(name="anew", task="echo", queue="anew", interval=daily, **{{at_once: long_ago}})
    run_beat(), run_beat()
    anew.delete()
once.delete()
PeriodicTask.objects.update(enabled=False)
diary.write()
print(json.dumps([*seen, list(BeatEntry.objects.values_list("name", flat=True))]))
"""


def test_django_celery_beat_repeats_no_call_after_a_kill_and_deleted_entries_are_pruned(site):
    site.env["DJANGO_SETTINGS_MODULE"] = f"{__package__}.settings"
    output = site.run("-m", "django", "shell", "-v0", "-c", TWO_BEATS)
    first, second, saved_again, *made_anew, recorded = json.loads(output.splitlines()[-1])
    assert first == second == ["once", "yearly"]
    assert (saved_again, recorded) == (["once", "once", "yearly"], ["yearly"])
    assert [queues.count("anew") for queues in made_anew] == [1, 1, 2, 2, 3, 3, 4, 4]


RESTARTS = f"""
import json, {SITE}.worker
from celery import current_app
from django.core.management import call_command
from django_celery_beat.models import PeriodicTask
from django_celery_beat.schedulers import DatabaseScheduler
from operations.celery.beat import entries, process
from operations.models import Operation

call_command("migrate", "django_celery_beat", verbosity=0)
current_app.conf.result_expires = None
current_app.conf.beat_schedule = dict(report=dict(task="echo", schedule=1000 * 86400))
process.PRUNE_INTERVAL = 0

def run_two_beats():
    schedulers = [DatabaseScheduler(current_app) for _ in range(2)]
    for scheduler in schedulers:
        scheduler.schedule_changed = lambda: False  # neither learns of the other's call
        diary = process.Diary(scheduler)
        scheduler.tick()
        scheduler.sync()
        diary.write()
    return diary
"""


def after_restarts(site, code):
    site.env["DJANGO_SETTINGS_MODULE"] = f"{__package__}.settings"
    script = f"{RESTARTS}\nseen = []\n{dedent(code)}\nprint(json.dumps(seen, default=str))"
    return json.loads(site.run("-m", "django", "shell", "-v0", "-c", script).splitlines()[-1])


@pytest.mark.release
def test_a_last_run_that_is_set_back_makes_one_more_call_also_after_a_restart(site):
    code = """
        for _ in range(3):
            run_two_beats()
            seen.append(Operation.objects.count())
            PeriodicTask.objects.update(last_run_at="2020-01-01T00:00Z")
    """
    assert after_restarts(site, code) == [0, 1, 2]


@pytest.mark.release
def test_restarts_of_django_celery_beat_do_not_put_off_a_first_call(site):
    code = """
        for _ in range(2):
            diary = run_two_beats()
            seen.append(entries.entries()[0].due_at)
        for change in {"enabled": False}, {"enabled": True}, {"last_run_at": "2020-01-01T00:00Z"}:
            PeriodicTask.objects.update(**change)
            diary.write()
            seen.append(entries.entries()[0].due_at)
    """
    first, restarted, switched_off, switched_on, has_run = after_restarts(site, code)
    assert has_run < first == restarted < switched_on
    assert switched_off is None


def test_no_default_retry_comes_after_the_next_tick_of_django_celery_beat(site):
    """A one-off entry has no next tick."""
    site.env["SEKALI_RETRY_BACKOFF"] = "7200"
    code = """
        from django_celery_beat.models import ClockedSchedule, CrontabSchedule, IntervalSchedule
        from django.utils import timezone
        from operations import testing

        @current_app.task(name="poll", sekali={"rerun_lost": True})
        def poll():
            raise ConnectionError

        current_app.conf.beat_schedule, long_ago = {}, "2020-01-01T00:00Z"
        hourly = IntervalSchedule.objects.create(every=1, period="hours")
        clocked = ClockedSchedule.objects.create(clocked_time=long_ago)
        far_month = (timezone.now().month + 5) % 12 + 1
        yearly = dict(minute=0, hour=0, day_of_month=1, month_of_year=far_month)
        for name, when in dict(
            interval=dict(interval=hourly),
            once=dict(interval=hourly, one_off=True),
            clocked=dict(clocked=clocked, one_off=True),
            hourly=dict(crontab=CrontabSchedule.objects.create(minute=0, timezone="Asia/Tokyo")),
            yearly=dict(crontab=CrontabSchedule.objects.create(**yearly, timezone="Asia/Tokyo")),
        ).items():
            PeriodicTask.objects.create(name=name, task="poll", queue=name, **when)
        PeriodicTask.objects.update(last_run_at=long_ago)
        for _ in range(2):
            scheduler = DatabaseScheduler(current_app)
            process.Diary(scheduler)
            for row in PeriodicTask.objects.all():
                scheduler.reserve(entry := scheduler.Entry(row, app=current_app))
                scheduler.apply_entry(entry)
                scheduler._dirty.clear()  # the other beat doesn't learn of the call
        testing.drain(raise_errors=False)
        seen = dict(Operation.objects.values_list("queue", "state"))
    """
    waiting = dict.fromkeys(["once", "clocked", "yearly"], "pending")
    assert after_restarts(site, code) == waiting | {"interval": "dead", "hourly": "dead"}


@pytest.mark.release
def test_an_entry_that_django_celery_beat_uses_twice_makes_one_call(site):
    code = """
        process.Diary(scheduler := DatabaseScheduler(current_app))
        for _ in range(2):
            PeriodicTask.objects.update(last_run_at="2020-01-01T00:00Z", total_run_count=0)
            entry = scheduler.Entry(PeriodicTask.objects.get(), app=current_app)
            for _ in range(2):  # it rebuilds its heap without reading the row again
                scheduler.reserve(entry)
                scheduler.apply_entry(entry)
                seen.append(Operation.objects.count())
    """
    assert after_restarts(site, code) == [1, 1, 2, 2]


@pytest.mark.release
def test_a_slower_beat_keeps_a_one_off_entry_from_running_again(site):
    """The manual describes this race of django-celery-beat. These schedulers are not wrapped."""
    code = """
        from django_celery_beat.models import ClockedSchedule
        clocked = ClockedSchedule.objects.create(clocked_time="2020-01-01T00:00Z")
        row = PeriodicTask.objects.create(name="once", task="echo", clocked=clocked, one_off=True)

        def read():
            return DatabaseScheduler.Entry(PeriodicTask.objects.get(pk=row.pk), app=current_app)

        def switch_on():
            PeriodicTask.objects.update(enabled=True)
            seen.append(read().is_due().is_due)

        for has_slower_beat in (False, True):
            faster, slower = next(read()), next(read())
            faster.is_due()  # switches the row off, and resets its count
            if has_slower_beat:
                slower.save()
            switch_on()
        switch_on()
    """
    assert after_restarts(site, code) == [True, False, True]


def test_a_call_by_hand_settles_the_overdue_entries_with_its_arguments(app):
    def bill(shop: int, kinds=("all",)): ...

    declare(app, bill, name="shop.bill")
    calls = {
        "by position": {"args": [1]},
        "by name": {"kwargs": {"shop": 1, "kinds": ["all"]}},
        "in time": {"args": [1]},
        "other": {"args": [2]},
        "unfit": {},
    }
    usual = {"task": "shop.bill", "schedule": YEAR}
    app.conf.beat_schedule = {name: usual | call for name, call in calls.items()}
    process.Diary(beat.Scheduler(app)).write()
    BeatEntry.objects.exclude(name="in time").update(due_at=Now() - timedelta(hours=2))
    command("tasks", "run", "shop.bill", "--set=shop=1", "--reason=Missed")
    process.Diary(beat.Scheduler(app)).write()  # a restart doesn't bring the old time back
    assert [each.name for each in entries.entries() if each.is_overdue] == ["other", "unfit"]
    settled = BeatEntry.objects.filter(last_task_id=Operation.objects.get().task_id)
    assert {row.name for row in settled.filter(due_at__gt=Now())} == {"by position", "by name"}


BY_HAND = f"""
import {SITE}.worker
from celery import current_app
from django.core.management import call_command
from django_celery_beat.models import IntervalSchedule, PeriodicTask
from operations.celery.beat import entries
from operations.celery.tasks import declaration

@current_app.task(name="bill", lazy=False)
def bill(shop: int): ...

declaration.kind_of(bill)
call_command("migrate", "django_celery_beat", verbosity=0)
daily = IntervalSchedule.objects.create(every=1, period="days")
for args in ("[1]", "[2]", "broken"):
    PeriodicTask.objects.create(
        name=args, task="bill", args=args, interval=daily, last_run_at="2020-01-01T00:00Z"
    )
call_command("sekali", "tasks", "run", "bill", "--set=shop=1", "--reason=Missed")
print(*(entry.name for entry in entries.entries() if entry.is_overdue))
"""


@pytest.mark.release
def test_a_call_by_hand_settles_an_entry_of_django_celery_beat(site):
    site.env["DJANGO_SETTINGS_MODULE"] = f"{__package__}.settings"
    assert site.run("-m", "django", "shell", "-v0", "-c", BY_HAND).splitlines()[-1] == "[2] broken"
