"""A paused queue holds exactly the calls that are routed to it."""

from datetime import timedelta

import pytest
from django.db.models.functions import Now

from operations import testing
from operations.celery.dispatcher import dispatching
from operations.models import KindControl, Operation
from operations.operators.diagnostics.doctor import examine
from operations.operators.diagnostics.doctor.kinds import examine_kinds
from operations.operators.diagnostics.figures import kind_status, waiting
from operations.store.controls import kind_controls, pauses
from operations.store.database import execute
from operations.store.ending import deferral
from tests.lab.durable import declare
from tests.lab.staff import chief, staff
from tests.lab.waiting import wait_until
from tests.operations.operators.controls.pausing import PAGE, kinds, paused, starts, time_passes

__all__ = ["chief", "staff"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]


@pytest.fixture
def tasks(durable_app):
    durable_app.conf.task_routes = {"shop.mail": {"queue": "mail"}}
    return [declare(durable_app, lambda: None, name=name) for name in ("shop.mail", "shop.export")]


def test_its_calls_wait_however_they_were_routed(tasks):
    mail, export = tasks
    in_the_broker = mail.delay()
    kinds("pause", "--queue=mail", "--for=1h", "--resume-rate=0.001", "--reason=It is down")
    held = [in_the_broker, export.apply_async(queue="mail"), mail.delay()]
    Operation.objects.filter(pk=held[-1].id).update(queue=None)  # as that of a stored schedule
    free = [export.delay(), mail.apply_async(queue="urgent")]
    assert [starts(each) for each in held + free] == [False] * 3 + [True] * 2

    waits = Operation.objects.filter(state="pending")
    for row in waits:
        deferral.set_aside(row.pk, row.kind)
        assert waiting.reasons(row)[0].text.startswith("its queue mail is paused until")
    dispatching.step()
    (unknown,) = waits.exclude(sent_at=None)  # only its first message shows where it goes
    assert unknown.queue == "mail"
    deferral.set_aside(unknown.pk, unknown.kind)
    dispatching.step()
    assert not waits.exclude(sent_at=None).exists()
    assert sum(each.held.get("paused", 0) for each in kind_status.list_kinds()) == 3
    [(_, [finding])] = examine(["paused queues"])
    assert "The queue mail is paused until" in finding.problem

    time_passes()
    dispatching.step()
    assert waits.exclude(sent_at=None).count() == 2  # one of each task, as its rate allows
    assert [starts(each) for each in held] == [True, False, False]
    waits.delete()
    pauses.lift_rates()
    assert kind_controls.held_kinds() == {}


def test_a_pattern_finds_tasks_that_were_never_called(tasks):
    kinds("pause", "shop.ma*", "--reason=It is down")
    assert KindControl.objects.get().kind == "celery:shop.mail"
    assert [starts(task.delay()) for task in tasks] == [False, True]


def test_a_retry_that_is_routed_there_waits_too(durable_app, tasks):
    def notify(self):
        raise self.retry(queue="mail", countdown=0)

    kinds("pause", "--queue=mail", "--reason=It is down")
    call = declare(durable_app, notify, name="shop.notify", bind=True).delay()
    testing.drain(once=True)
    dispatching.step()
    assert (Operation.objects.get().attempts, starts(call)) == (1, False)


def test_tasks_that_share_a_resume_rate_take_turns(tasks, monkeypatch):
    monkeypatch.setattr(dispatching, "_memory", dispatching._Memory())
    kinds("pause", "shop.*", "--for=1h", "--resume-rate=0.001", "--reason=It is down")
    for task in tasks * 2:
        task.delay()
    for row in Operation.objects.all():
        deferral.set_aside(row.pk, row.kind)
    time_passes()
    started = []
    for _ in range(4):
        dispatching.step()
        for row in (
            Operation.objects.filter(state="pending").exclude(sent_at=None).order_by("sent_at")
        ):
            if starts(row):
                started.append(row.kind)
            else:
                deferral.set_aside(row.pk, row.kind)
        execute("DELETE FROM operations_ratestart", {})  # the rate has room for one more
    assert started == ["celery:shop.export", "celery:shop.mail"] * 2


def limited():
    return {name for name, control in kind_controls.held_kinds().items() if control.rate}


@pytest.mark.parametrize("column", ["mail", None], ids=["today", "as 0.5 stored it"])
def test_a_call_in_a_paused_queue_keeps_no_rate_until_it_can_start(tasks, column):
    mail, export = tasks
    kinds("pause", "--queue=mail", "--reason=It is not approved")
    kinds("pause", "shop.*", "--for=1h", "--resume-rate=1", "--reason=It is down")
    Operation.objects.filter(pk=mail.delay().id).update(queue=column)
    piled_up = export.delay()
    time_passes()
    pauses.lift_rates()
    assert limited() == {"celery:shop.export"}
    assert starts(piled_up)
    for _ in range(2):
        pauses.lift_rates()
        assert limited() == set()
    kinds("resume", "--queue=mail", "--reason=It is approved")
    pauses.lift_rates()
    assert limited() == {"celery:shop.mail"}


@pytest.mark.parametrize(
    "stuck", [{"sent_at": Now() - timedelta(minutes=1)}, {"deployment": "one that is gone"}]
)
def test_a_call_that_nobody_takes_keeps_no_rate(tasks, stuck):
    kinds("pause", "shop.*", "--for=1h", "--resume-rate=1", "--reason=It is down")
    tasks[0].delay()
    time_passes()
    dispatching.step()
    Operation.objects.update(sent_at=Now() + timedelta(hours=1))
    pauses.lift_rates()
    assert limited() == {"celery:shop.mail"}
    Operation.objects.update(**stuck)
    pauses.lift_rates()
    assert limited() == set()


def test_a_queue_that_nobody_consumes_does_not_use_up_the_rate(tasks):
    def sent_after_a_minute():
        messages = Operation.objects.exclude(sent_at=None).order_by("seq")
        messages.update(sent_at=Now() - timedelta(minutes=1))
        dispatching.step()
        return list(messages.values_list("queue", flat=True))

    kinds("pause", "shop.mail", "--for=1h", "--resume-rate=2", "--reason=It is down")
    for queue in ["unread"] * 3 + ["mail"] * 3:
        tasks[0].apply_async(queue=queue)
    Operation.objects.update(sent_at=None, due_at=Now())  # as after their refusal
    time_passes()
    assert sent_after_a_minute() == ["unread"] * 2
    assert sent_after_a_minute() == ["unread"] * 2 + ["mail"] * 2
    assert sent_after_a_minute() == ["unread"] * 2 + ["mail"] * 2


@pytest.mark.usefixtures("locks")
def test_a_task_that_its_queue_holds_is_not_healthy(tasks):
    def held():
        return {each.status.kind for each in examine_kinds() if "paused" in each.symptoms}

    kinds("pause", "--queue=mail", "--reason=It is down")
    assert held() == {"celery:shop.mail"}
    tasks[1].apply_async(queue="mail")
    assert held() == {"celery:shop.mail", "celery:shop.export"}
    said = kinds("resume", "shop.mail", "--reason=r")
    assert "The pause of queue mail holds shop.mail until somebody ends it" in said


@pytest.mark.parametrize("which", ["shop.mail", "--queue=mail"])
def test_the_operator_learns_that_beat_feeds_a_paused_task(durable_app, tasks, chief, which):
    durable_app.conf.beat_schedule = {
        name: {"task": f"shop.{name}", "schedule": 60} for name in ("mail", "export")
    }
    for said in kinds("pause", which, "--reason=r"), chief.get(PAGE).text:
        assert "Beat calls shop.mail (mail, every minute). Its ticks pile up" in said
        assert "Beat calls shop.export" not in said
    assert "Beat" not in kinds("resume", which, "--reason=r")


def test_a_worker_obeys_a_pause_that_is_older_than_its_task(site, tasks):
    kinds("pause", "--all", "--reason=A deploy")
    with site.app() as app:
        app.tasks["tell"].delay(name="new")
        assert "celery:tell" not in paused()
        site.worker("-c 1")
        assert "celery:tell" in paused()
        assert not site.notes.of("new")
        kinds("resume", "--all", "--reason=It is done")
        wait_until(lambda: site.notes.of("new"))


@pytest.mark.parametrize(("made", "ended"), [("celery:", ""), ("", "celery:")])
def test_either_spelling_of_a_pattern_ends_only_its_own_pause(tasks, made, ended):
    kinds("pause", "shop.mail", "--reason=It is down")
    kinds("pause", f"{made}shop.*", "--reason=A deploy")
    kinds("resume", f"{ended}shop.*", "--reason=It is done")
    assert paused() == {"celery:shop.mail"}
