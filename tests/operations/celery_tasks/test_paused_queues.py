"""A paused queue holds exactly the calls that are routed to it."""

import pytest

from operations import testing
from operations.celery.dispatcher import dispatching
from operations.controls import kind_controls, pauses
from operations.diagnostics.doctor import examine
from operations.diagnostics.figures import kind_status, waiting
from operations.models import KindControl, Operation
from operations.states import deferral
from tests.operations.celery_tasks import declare
from tests.operations.controls.test_pauses import kinds, starts, time_passes

pytestmark = pytest.mark.usefixtures("database")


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
