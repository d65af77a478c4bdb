"""What ``doctor`` and the metrics say about a project that has only ``make_durable()``."""

import re
import sys
from datetime import timedelta
from io import StringIO
from types import ModuleType
from unittest import mock

import pytest
from celery import beat
from celery.schedules import crontab
from django.core.management import call_command
from django.db import connection
from django.db.models import F
from django.db.models.functions import Now

from operations import operation
from operations.celery.beat import entries
from operations.celery.beat.process import Diary
from operations.models import Attempt, Node, Operation, StoredSchedule
from operations.models.node import BeatEntry
from operations.operators.diagnostics import command_lines
from operations.operators.diagnostics.doctor import examine
from operations.operators.diagnostics.exporter import fleet_metrics, operation_metrics
from operations.operators.diagnostics.figures import queues
from operations.store.controls import workers
from operations.store.ending import settlement
from operations.store.ending.ending_types import Done
from tests.lab.nodes import add_node
from tests.operations.operators.dead_letters.dead import die
from tests.operations.store.steps import RETENTION, claim, expire

pytestmark = pytest.mark.slow

HOUR = timedelta(hours=1)


def found(check):
    return dict(examine([check]))[check]


def metric(name):
    samples = [*fleet_metrics.consumers(), *fleet_metrics.late_work()]
    return {each.labels: each.value for each in samples if each.metric.name == name}


def started(task, worker="celery@host", **options):
    task.apply_async(**options)
    call = Operation.objects.latest("seq")
    return claim(call.pk, call.kind, by=f"{worker}/1#{call.seq}")


def finished(task, seconds=1, **options):
    held = started(task, **options)
    settlement.settle(held.row, Done(None), retention=RETENTION)
    began = F("finished_at") - timedelta(seconds=seconds)
    Attempt.objects.filter(operation=held.id).update(started_at=began)


def test_the_advice_names_no_alias_of_the_main_module(mail_task, monkeypatch):
    """Importing ``multiprocessing`` adds one."""
    script, package = ModuleType("__main__"), ModuleType("mysite.celery")
    script.app = package.app = mail_task.app
    monkeypatch.setitem(sys.modules, "__mp_main__", script)
    monkeypatch.setitem(sys.modules, "mysite.celery", package)
    assert "celery -A mysite worker" in command_lines.celery_command("worker")


def test_without_a_worker_the_advice_is_celerys_command(mail_task):
    mail_task.delay()
    for check in ("workers", "dispatcher", "unserved queues"):
        (finding,) = found(check)
        assert "celery -A" in finding.action
        assert "sekali_worker" not in finding.action
    add_node()
    assert found("workers") == found("unserved queues") == []


@pytest.mark.usefixtures("locks", "cache_server")
def test_doctor_reports_a_stopped_database_once(mail_task, lab):
    connection.close()
    stopped = {"HOST": "127.0.0.1", "PORT": lab.port()}
    with mock.patch.dict(connection.settings_dict, stopped), pytest.raises(SystemExit):
        call_command("doctor", stdout=(output := StringIO()))
    lines = output.getvalue().splitlines()
    (problem,) = (line for line in lines if f"port {stopped['PORT']}" in line)
    assert ("Cannot check database" in problem, "\\" in problem) == (True, False)
    assert lines[-1].startswith("Not checked without PostgreSQL: ")
    assert "unserved queues" in lines[-1]


def test_workers_may_be_scaled_to_zero_while_beat_dispatches_and_nothing_waits(mail_task):
    mail_task.apply_async(countdown=3600)
    add_node("beat", role="beat", dispatches=True)
    assert [each.advice for each in found("workers")] == [True]
    assert metric("sekali_consumers") == {}
    mail_task.delay()
    assert [each.advice for each in found("workers")] == [False]


@pytest.mark.parametrize("other", [{"stopped": True}, {"silent_for": 60}, {"deployment": "blue"}])
def test_a_queue_without_a_worker_is_named(mail_task, other):
    add_node()
    add_node("other@host", queues=["the reports"], **other)
    mail_task.apply_async(queue="the reports")
    Operation.objects.update(queue=None, deployment=None)  # as release 0.5 stores it
    mail_task.apply_async(queue="the reports")
    Operation.objects.update(not_before=Now() - HOUR)
    (finding,) = found("unserved queues")
    assert "the reports. A call has waited there for 6" in finding.problem
    assert "worker --queues 'the reports' (" in finding.action
    assert finding.action.endswith("calls move --from 'the reports' --to QUEUE)")
    assert metric("sekali_consumers") == {("celery",): 1, ("the reports",): 0}
    assert not any(map(queues.has_worker, Operation.objects.all()))


def test_a_queue_and_its_workers_are_counted(mail_task):
    add_node(capacity=4)
    add_node(queues=["mail"])  # a second worker on this host, under Celery's default name
    add_node("idle@host", pool="gevent", capacity=100)
    for _ in range(5):
        finished(mail_task)
    held = started(mail_task)
    mail_task.delay()
    busy, idle = workers.running()
    assert (busy.queues, busy.size, busy.tasks[0].id) == (
        ("celery", "mail"),
        "6 processes",
        held.id,
    )
    assert (idle.size, idle.busy, idle.is_lost) == ("100 greenlets", 0, False)
    queue, _ = queues.statuses()
    assert (queue.waiting, queue.running, queue.rate, len(queue.workers)) == (1, 1, 1, 2)


@pytest.mark.usefixtures("locks")
def test_workers_of_two_sorts_may_share_a_name(mail_task):
    add_node(role="sekali_worker", queues=["default"])
    add_node()
    mail_task.delay()
    assert [each.queues for each in workers.running()] == [("default",), ("celery",)]
    assert found("workers") == found("unserved queues") == []


def test_a_worker_that_was_killed_and_restarted_counts_once(mail_task):
    add_node(silent_for=3)
    add_node(started_at=Now())
    assert [each.capacity for each in workers.running()] == [2]


def test_a_worker_without_a_node_shows_in_its_work(mail_task):
    mail_task.delay()
    held = started(mail_task, "old@host")
    assert [(each.name, each.is_lost) for each in workers.running()] == [("old@host", False)]
    assert not found("unserved queues")
    expire(held.id)
    assert workers.running()[0].is_lost
    assert found("unserved queues")


@pytest.mark.parametrize(
    ("history", "normal", "hangs"),
    [([1, 1, 1, 900], 5, 90), ([100] * 3, 800, 1200), ([], 3000, 4000)],
)
def test_a_task_hangs_if_it_takes_far_longer_than_its_kind(mail_task, history, normal, hangs):
    for seconds in history:
        finished(mail_task, seconds)
    held = started(mail_task)
    Operation.objects.update(started_at=Now() - timedelta(seconds=normal))
    assert not found("hanging tasks")
    Operation.objects.update(started_at=Now() - timedelta(seconds=hangs))
    (finding,) = found("hanging tasks")
    assert finding.problem.startswith("shop.mail seems to hang: it has run on celery@host")
    assert str(held.id) in finding.action
    assert metric("sekali_attempts_hanging") == {("celery:shop.mail",): 1}


def test_beats_entries_are_listed_and_reported_when_they_miss_a_call(mail_task):
    app = mail_task.app
    app.conf.result_expires = None
    assert not found("schedules")
    app.conf.beat_schedule = {
        "hourly": {"task": "shop.mail", "schedule": 3600},
        "wrong": {"task": "shop.mail", "schedule": crontab(0, 4), "kwargs": {"secret": 1}},
    }
    assert [each.schedule for each in entries.entries()] == ["every hour", "0 4 * * *"]
    assert [each.problem for each in found("schedules")] == [
        "Celery's beat is down, or cannot reach the database."
    ]
    assert metric("sekali_beat_stopped") == {(): True}

    add_node("beat", role="beat")
    diary = Diary(scheduler := beat.Scheduler(app))
    scheduler.apply_entry(scheduler.schedule["hourly"])
    diary.write()
    Diary(beat.Scheduler(app)).write()  # a restart that has lost beat's file
    hourly, wrong = entries.entries()
    assert hourly.last_task_id == Operation.objects.get().payload["celery"]["id"]
    assert (hourly.due_at > hourly.last_at + HOUR / 2, wrong.last_at) == (True, None)
    assert not found("schedules")

    scheduler.apply_entry(scheduler.schedule["wrong"])
    diary.write()
    BeatEntry.objects.filter(name="hourly").update(due_at=Now() - 3 * HOUR)
    assert [each.problem for each in found("schedules")] == [
        "Beat's entry hourly is overdue by 3 h.",
        "Beat's entry wrong is overdue: its call failed with TypeError.",
    ]
    assert metric("sekali_schedules_overdue") == {(): 2}

    app.conf.beat_schedule = {}
    Diary(beat.Scheduler(app)).write()
    assert not entries.entries()


def test_an_entry_with_a_misspelt_task_is_pointed_out(mail_task):
    add_node("beat", role="beat")
    tasks = {"right": "shop.mail", "built in": "celery.backend_cleanup", "typo": "shop.mial"}
    schedule = {name: {"task": task, "schedule": 60} for name, task in tasks.items()}
    mail_task.app.conf.beat_schedule = schedule
    (finding,) = found("schedules")
    assert ("typo calls shop.mial" in finding.problem, finding.advice) == (True, True)


def test_a_stored_schedule_is_overdue_unless_it_is_paused(mail_task):
    fields = {"priority": 0, "payload": {}, "payload_revision": 1, "next_at": Now() - 3 * HOUR}
    StoredSchedule.objects.create(name="digest", kind="gone", every=HOUR, **fields)
    assert not found("schedules")
    StoredSchedule.objects.update(due_at=F("next_at"))
    assert found("schedules")[0].problem == "The schedule digest is overdue by 3 h."


def test_calls_of_another_deployment_are_a_problem_once_it_is_gone(mail_task):
    mail_task.delay()
    assert not found("deployments")
    Operation.objects.update(deployment="blue")
    add_node(deployment="blue")
    assert [each.advice for each in found("deployments")] == [True]
    Node.objects.update(stopped=True)
    (finding,) = found("deployments")
    assert finding.problem.startswith("1 call waits for the deployment blue")
    assert ("sekali calls adopt" in finding.action, finding.advice) == (True, False)
    assert metric("sekali_calls_stranded") == {(): 1}
    assert not found("unserved queues")


def test_a_call_that_lost_its_worker_with_its_deployment_is_reported(mail_task):
    held = started(mail_task)
    Operation.objects.update(deployment="blue")
    assert not found("deployments")
    expire(held.id)
    assert found("deployments")[0].problem.startswith("1 call waits for the deployment blue")


def worked_two_days_ago(task):
    finished(task)
    Attempt.objects.update(started_at=Now() - 49 * HOUR, finished_at=Now() - 48 * HOUR)


def test_growth_is_not_estimated_from_the_first_burst(mail_task):
    finished(mail_task)
    (finding,) = found("table size")
    assert ("calls a day" in finding.problem, finding.advice) == (False, True)


def test_the_size_of_the_tables_follows_from_rate_and_retention(mail_task, settings):
    def megabytes():
        (finding,) = found("table size")
        assert finding.advice
        assert "10 calls a day" in finding.problem
        size, unit = re.search(r"about ([\d.]+) ([kM])B", finding.problem).groups()
        return float(size) / (1000 if unit == "k" else 1)

    assert not found("table size")
    worked_two_days_ago(mail_task)
    for _ in range(10):
        finished(mail_task)
    by_default = megabytes()
    assert 0.8 < by_default < 3  # 900 calls of one to three kilobytes
    settings.SEKALI_OPERATION_RETENTION = timedelta(days=900)
    assert megabytes() == pytest.approx(by_default * 10, rel=0.1)


def test_dead_letters_grow_without_end_unless_they_have_a_retention(mail_task):
    worked_two_days_ago(mail_task)
    mail_task.delay()
    die(Operation.objects.latest("seq").pk, "celery:shop.mail")
    assert "Open dead letters add" in found("table size")[0].problem
    mail_task.sekali = {"dead_letter_retention": timedelta(days=1)}
    (finding,) = found("table size")
    assert ("dead letters" in finding.problem, finding.advice) == (False, True)


@pytest.mark.usefixtures("locks")
def test_an_item_that_waits_for_its_batch_is_not_late(mail_task):
    @operation(batch=100, batch_wait=HOUR)
    def count(numbers: list[int]) -> None:
        pass

    def is_late():
        samples = [each for each in operation_metrics.backlog() if count.kind.name in each.labels]
        ages = [each.value for each in samples if each.metric.name.endswith("_seconds")]
        return bool(found("operations")), any(ages)

    count.enqueue(1)
    Operation.objects.update(not_before=Now() - HOUR / 2)
    assert is_late() == (False, False)
    Operation.objects.update(not_before=Now() - 3 * HOUR)
    assert is_late() == (True, True)


@pytest.mark.usefixtures("locks")
def test_a_batch_takes_one_slot_of_its_worker(mail_task):
    @operation("count", batch=100)
    def count(numbers: list[int]) -> None:
        pass

    for number in range(3):
        claim(count.enqueue(number).id, "count", by="own@host/1#batch")
    Operation.objects.update(started_at=Now() - HOUR)
    assert [each.busy for each in workers.running()] == [1]
    assert not found("progress")
