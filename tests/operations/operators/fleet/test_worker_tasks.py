"""The console of a web process that has not imported the tasks of the workers."""

from datetime import timedelta

import pytest
from django.db.models.functions import Now

from operations.celery.tasks import declaration
from operations.definitions import registry
from operations.models import DeadLetter, KindControl, Node, Operation
from operations.operators.dead_letters.skip_reasons import find_obstacles
from operations.operators.diagnostics.doctor.fleet import check_schedules
from operations.operators.diagnostics.doctor.kinds import check_unknown_kinds
from operations.operators.diagnostics.exporter import operation_metrics
from operations.running.dispatch.presence import Presence
from operations.store.accepting import deployments
from operations.store.controls import pauses, worker_tasks
from operations.store.controls.audit import Author
from operations.store.waiting import unknown_kinds
from tests.lab.nodes import add_node
from tests.lab.waiting import wait_until
from tests.operations.operators.dead_letters.dead import die

TIDY = "celery:nightly.tidy"


@pytest.fixture
def calls(durable_app, mail_task):
    """A worker has recorded two tasks, of which one is durable. This process then forgets them."""

    def tidy():
        pass

    task = durable_app.task(name="nightly.tidy", shared=False, lazy=False)(tidy)
    made = [Operation.objects.get(pk=task.delay().id) for _ in range(2)]
    die(made[1].pk, TIDY)
    tasks = declaration.kinds_by_name(durable_app) | {"nightly.plain": {}}
    worker = Presence(Node.Role.CELERY_WORKER, "celery@host", tasks=lambda: tasks)
    worker.renew()
    worker.record_tasks()
    del registry._kinds[TIDY], declaration.tasks[TIDY], durable_app.tasks["nightly.tidy"]
    entries = {
        name: {"task": f"nightly.{name}", "schedule": 60} for name in ("tidy", "plain", "typo")
    }
    durable_app.conf.beat_schedule = entries
    return made


def unknown_entries():
    problems = [finding.problem for finding in check_schedules()]
    return [text.split()[2] for text in problems if "not a task of this project" in text]


def test_the_overview_lists_them_and_warns_only_of_the_typo(calls, admin_client):
    alarms, _, table = admin_client.get("/admin/operations/overview/").text.partition('id="kinds"')
    assert "nightly.tidy" in table
    assert alarms.count("not a task of this project") == 1
    assert unknown_entries() == ["typo"]
    assert any(TIDY in sample.labels for sample in operation_metrics.backlog())

    Node.objects.update(tasks=None)
    assert unknown_entries() == ["plain", "tidy", "typo"]


@pytest.mark.slow
def test_their_pages_work_and_an_operator_can_pause_them(calls, admin_client):
    page = f"/admin/operations/kindcontrol/{TIDY}/change/"
    assert "nightly.tidy" in admin_client.get(page).text
    pause, form = (
        "/admin/operations/kindcontrol/pause/",
        {"kinds": "nightly.tidy", "reason": "Slow"},
    )
    assert admin_client.post(pause, form).status_code == 302
    assert KindControl.objects.get(kind=TIDY).paused
    (row,) = admin_client.get(pause).context["pauses"]
    assert admin_client.post(pause, {"end": row["key"], "reason": "Fast"}).status_code == 302
    assert not KindControl.objects.get(kind=TIDY).paused
    assert pauses.pause(Author("ops"), "Slow", kinds=["nightly.*"]) == [TIDY]
    assert (
        "Beat calls nightly.tidy" in admin_client.get("/admin/operations/kindcontrol/pause/").text
    )
    assert pauses.resume(Author("ops"), "Fast", kinds=["nightly.*"]) == [TIDY]

    waiting = admin_client.get(f"/admin/operations/operation/{calls[0].pk}/change/").text
    assert "only the workers import its task" in waiting
    (obstacle,) = find_obstacles(list(DeadLetter.objects.all()), "replay").values()
    assert "Use manage.py sekali dead-letters" in obstacle
    assert find_obstacles(list(DeadLetter.objects.all()), "discard") == {}


def test_a_task_is_forgotten_once_newer_nodes_lack_it(calls):
    Node.objects.update(stopped=True, seen_at=Now() - timedelta(minutes=5))
    assert TIDY in worker_tasks.kinds()
    newer = Presence(Node.Role.BEAT, "beat", tasks=lambda: {"shop.mail": {}})
    newer.renew()
    newer.record_tasks()
    assert worker_tasks.names() == {"shop.mail"}


def test_the_tasks_of_another_deployment_are_not_ours(calls):
    Node.objects.update(deployment=f"not {deployments.name()}")
    assert worker_tasks.names() == set()


@pytest.mark.slow
def test_a_real_worker_records_its_tasks(site):
    site.worker("-c 1")
    tasks = wait_until(lambda: Node.objects.values_list("tasks", flat=True).first())
    assert tasks["echo"] == {"kind": "celery:echo", "queue": "celery"}


@pytest.mark.parametrize(("role", "is_reported"), [("celery_worker", False), ("beat", True)])
def test_a_task_that_an_old_beat_lacks_is_unknown_only_if_no_worker_has_it(
    calls, role, is_reported
):
    Node.objects.update(role=role)
    add_node("old", role="beat", tasks={"shop.mail": {}})
    Operation.objects.filter(state="pending").update(sent_at=None)
    unknown_kinds.expire()  # as that beat does
    assert unknown_kinds.waiting() == {TIDY: 1}
    assert [each.subject for each in check_unknown_kinds()] == [TIDY] * is_reported
