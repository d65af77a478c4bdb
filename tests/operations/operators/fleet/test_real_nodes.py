"""Real workers and beat under ``make_durable()``."""

import json
import time
from contextlib import ExitStack
from datetime import timedelta

import pytest
from django.db.models.functions import Now
from redis import Redis

from operations.models import BrokerMark, Heartbeat, KindControl, Node, Operation
from operations.models.node import BeatEntry, Notice
from operations.operators.diagnostics.doctor.fleet import check_workers
from operations.store.controls import workers
from tests.lab.durable.applications import SITE
from tests.lab.proxy import Proxy
from tests.lab.waiting import wait_until
from tests.operations.operators.fleet.examining import use_defaults

pytestmark = pytest.mark.slow


@pytest.fixture
def app(site):
    with site.app() as app:
        yield app


def state_of(result):
    return Operation.objects.get(payload__celery__id=result.id).state


def test_behind_pgbouncer_another_worker_takes_over_from_a_killed_one(site, app, pooler, tmp_path):
    alive = tmp_path / "alive"
    site.env |= {"PGPORT": str(pooler(3).port), "SEKALI_ALIVE_PATH": str(alive)}
    started = {f"{n}@h": site.worker(f"-n {n}@h -c 2 -P {n}") for n in ("prefork", "threads")}
    listed = [(("celery",), "2 processes"), (("celery",), "2 threads")]
    wait_until(lambda: [(each.queues, each.size) for each in workers.running()] == listed)

    def the_only_dispatcher():
        names = [each.name for each in workers.running() if each.dispatches]
        return len(names) == 1 and names[0]

    started.pop(wait_until(the_only_dispatcher)).kill()
    alive.unlink()
    delayed = app.tasks["echo"].apply_async([1], countdown=0.5)
    wait_until(lambda: state_of(delayed) == "done")
    wait_until(alive.exists)


@pytest.mark.release
def test_doctor_reports_a_worker_whose_event_loop_hangs(site, app, tmp_path):
    site.env["UNBLOCK"] = str(unblock := tmp_path / "unblock")
    site.worker(f"-c 1 -P prefork -n stuck@h --include {__package__}.blocked_loop")

    def is_reported():
        return any("stuck@h consumes no queue" in each.action for each in check_workers())

    wait_until(Node.objects.filter(queues=["celery"]).exists)
    result = app.tasks["echo"].delay(1)
    wait_until(is_reported)
    unblock.touch()
    wait_until(lambda: state_of(result) == "done" and not is_reported())


@pytest.mark.release
def test_an_idle_worker_that_does_not_dispatch_sends_at_most_a_statement_a_second(site, database):
    use_defaults(site)
    site.worker("-c 1 -n first@h")
    wait_until(Node.objects.filter(dispatches=True).exists)
    with Proxy(database) as wire:
        site.env["PGPORT"] = str(wire.port)
        second = site.worker("-c 1 -n second@h")

        def is_quiet():
            began, before = time.monotonic(), len(wire.requests)
            time.sleep(4)
            return 0 < len(wire.requests) - before <= time.monotonic() - began

        wait_until(Node.objects.filter(name="second@h", queues=["celery"]).exists)
        wait_until(is_quiet)
        second.kill()


def test_the_first_worker_to_reconnect_leaves_the_tasks_of_a_live_one(site, app, database):
    site.env["SEKALI_CLAIM_TTL"] = "120"
    with ExitStack() as stack:
        wires = {name: stack.enter_context(Proxy(database)) for name in ("early", "late")}
        started = {}
        for name, wire in wires.items():
            site.env["PGPORT"] = str(wire.port)
            started[name] = site.worker(f"-c 1 -n {name}@h -Q {name}")
            stack.callback(started[name].kill)
        running = app.tasks["wait"].apply_async(queue="late")
        wait_until(lambda: "started" in site.notes.of(running.id))
        wait_until(lambda: Node.objects.count() == 2)
        for wire in wires.values():
            wire.black_hole()
        wires["early"].reset_all()  # or the worker would wait for 20 seconds before it gives up
        wait_until(lambda: "node_not_recorded" in started["early"].output())
        wait_until(lambda: wires["late"].swallowed)
        Operation.objects.update(due_at=Now())  # the outage has lasted until the claim expired
        Heartbeat.objects.all().delete()

        wires["early"].heal()
        dispatched = app.tasks["echo"].apply_async([1], queue="early", countdown=1)
        wait_until(lambda: state_of(dispatched) == "done")
        assert state_of(running) == "running"

        # Once a claim's length has passed, a worker that is still away counts as lost.
        def is_rescued():
            Node.objects.update(steady_since=Now() - timedelta(seconds=120))
            return state_of(running) == "pending"

        wait_until(is_rescued)


PERIODIC_TASKS = """
from django.core.management import call_command
from django_celery_beat.models import CrontabSchedule, IntervalSchedule, PeriodicTask
call_command("migrate", "django_celery_beat", verbosity=0)
hourly = IntervalSchedule.objects.create(every=1, period="hours")
yearly = CrontabSchedule.objects.create(minute=0, hour=0, day_of_month=1, month_of_year=1)
PeriodicTask.objects.create(
    name="late", task="echo", queue="beat", interval=hourly, last_run_at="2020-01-01T00:00Z"
)
PeriodicTask.objects.create(name="off", task="echo", crontab=yearly, enabled=False)
"""
ENTRIES = f"""
import json, {SITE}.worker
from operations.celery.beat import entries
found = {{e.name: [e.schedule, e.is_overdue, e.last_task_id] for e in entries.entries()}}
print(json.dumps([entries.is_stopped(), found]))
"""


MOVED_ENTRIES = f"""
import json, {SITE}.worker
from datetime import timedelta
from django.core.management import call_command
from django.utils import timezone
from django_celery_beat.models import CrontabSchedule, PeriodicTask, PeriodicTasks
from operations.celery.beat import entries
from operations.models.node import BeatEntry
call_command("migrate", "django_celery_beat", verbosity=0)
now = timezone.now()
ran_at, past = now - timedelta(hours=21), (now - timedelta(hours=6)).hour
for name in ("missed", "given another", "edited", "edited, unrecorded"):
    hour = past if name == "missed" else ran_at.hour
    daily = CrontabSchedule.objects.create(minute=0, hour=hour, timezone="UTC")
    PeriodicTask.objects.create(name=name, task="echo", crontab=daily, last_run_at=ran_at)
    if "unrecorded" not in name:
        BeatEntry.objects.create(name=name, schedule=entries.describe(daily.schedule))
PeriodicTask.objects.update(date_changed=ran_at)
PeriodicTasks.objects.update(last_update=ran_at)
rows = {{row.name: row for row in PeriodicTask.objects.all()}}
rows["given another"].crontab = rows["missed"].crontab
rows["given another"].save()
for name in ("edited", "edited, unrecorded"):
    rows[name].crontab.hour = past
    rows[name].crontab.save()
print(json.dumps([entry.name for entry in entries.entries() if entry.is_overdue]))
"""


@pytest.mark.release
def test_an_entry_that_is_moved_to_an_hour_already_past_is_not_overdue(site, app):
    site.env["DJANGO_SETTINGS_MODULE"] = f"{__package__}.settings"
    output = site.run("-m", "django", "shell", "-v0", "-c", MOVED_ENTRIES)
    assert json.loads(output.splitlines()[-1]) == ["missed"]


@pytest.mark.release
def test_without_workers_beat_dispatches_notifies_and_records_its_calls(site, app, broker):
    def shell(code):
        return json.loads(site.run("-m", "django", "shell", "-v0", "-c", code).splitlines()[-1])

    site.env["DJANGO_SETTINGS_MODULE"] = f"{__package__}.settings"
    is_stopped, entries = shell(PERIODIC_TASKS + ENTRIES)
    assert is_stopped
    assert entries == {"late": ["every hour", True, ""], "off": ["0 0 1 1 *", False, ""]}

    app.tasks["echo"].apply_async([1], countdown=0.5, queue="scaled")
    beat = site.start(f"-m celery -A {SITE}.worker beat -S django -l INFO", ready="Starting")
    with Redis.from_url(broker.url) as client:
        wait_until(lambda: client.llen("scaled"))
    wait_until(BeatEntry.objects.filter(name="late").exists)
    is_stopped, entries = shell(ENTRIES)
    task_id = Operation.objects.get(queue="beat").payload["celery"]["id"]
    assert (is_stopped, entries["late"]) == (False, ["every hour", False, task_id])

    unserved = Notice.objects.filter(subject="scaled")
    wait_until(lambda: unserved.update(began_at=Now() - timedelta(hours=1)))
    wait_until(lambda: "https://shop.example.com/admin/operations/queue/" in beat.output())
    assert beat.terminate() == 0


@pytest.mark.release
def test_a_dispatcher_whose_connection_stalls_says_so_and_goes_on(stack):
    KindControl.objects.create(kind="scripted.strict", paused=True)
    with Proxy(stack.database_url) as wire:
        wire.drop_reply(b'FROM "operations_pause"')  # a query of the ORM
        dispatcher = stack.add_dispatcher(env={"DATABASE_URL": wire.url})
        wait_until(lambda: "has not responded" in dispatcher.output())
        BrokerMark.objects.all().delete()
        wait_until(BrokerMark.objects.exists)
        dispatcher.kill()
