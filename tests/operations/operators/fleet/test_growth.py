"""What the dispatcher, the notifications and the pages read does not grow with the backlog."""

from typing import NamedTuple

import pytest
from django.contrib.auth.models import User
from django.db import connection
from django.test import Client

from operations.celery.tasks import declaration
from operations.models import Operation
from operations.operators.diagnostics.doctor import examine
from operations.operators.diagnostics.exporter.collector import SekaliCollector
from operations.operators.diagnostics.figures import queues
from operations.operators.diagnostics.notifications import rounds
from operations.store.accepting import deployments
from operations.store.controls import backlog
from operations.store.controls.load_shedding import LoadShedding
from operations.store.waiting import outbox
from tests.lab.many_calls import ORIGINAL_QUEUE, multiply_call, read_so_far

pytestmark = pytest.mark.slow

FEW, MANY = 400, 8_000
QUEUES = ["first", "second"]


def nothing():
    pass


class Reads(NamedTuple):
    buffers: int
    rows: int


@pytest.fixture
def fill(mail_task, durable_app):
    """Fills the table anew. Without statistics, as right after a burst, unless ``analyzed``."""
    others = [durable_app.task(name=f"shop.{n}", shared=False)(nothing) for n in range(3)]
    kinds = [declaration.kind_of(task).name for task in (mail_task, *others)]

    def fill(count, way, *, analyzed=False):
        with connection.cursor() as cursor:
            cursor.execute("DELETE FROM operations_operation")
            mail_task.apply_async(queue=ORIGINAL_QUEUE, countdown=60)
            cursor.execute("VACUUM ANALYZE operations_operation")
            multiply_call(cursor, count, way, kinds, QUEUES)
            if analyzed:
                cursor.execute("ANALYZE operations_operation")

    return fill


def reads(work):
    with connection.cursor() as cursor:
        before = read_so_far(cursor)
    work()
    with connection.cursor() as cursor:
        return Reads(*(now - then for now, then in zip(read_so_far(cursor), before, strict=True)))


def be_idle():
    LoadShedding().update()
    backlog.record_held_kinds()
    assert (outbox.end_delays(100), outbox.due_tasks(), deployments.foreign()) == ([], set(), [])
    assert not [one for _, found in examine(rounds.PATIENCE) for one in found if one.hides_others]


@pytest.mark.in_ci("published-*")
@pytest.mark.parametrize("analyzed", [False, True])
@pytest.mark.parametrize("way", ["published", "delayed", "retrying"])
def test_an_idle_dispatcher_reads_no_more_beside_a_larger_backlog(fill, way, analyzed):
    fill(FEW, way, analyzed=analyzed)
    few = reads(be_idle)
    fill(MANY, way, analyzed=analyzed)
    many = reads(be_idle)
    assert many.rows <= few.rows + 20
    assert many.buffers <= 2 * few.buffers + 20
    assert sorted(each.name for each in queues.delays()) == (QUEUES if way == "published" else [])


@pytest.mark.release
@pytest.mark.parametrize("analyzed", [False, True])
def test_countdowns_that_end_together_are_read_about_once(fill, analyzed):
    fill(MANY, "due together", analyzed=analyzed)
    last = Operation.objects.latest("due_at")
    Operation.objects.filter(pk=last.pk).update(kind="celery:rare")
    assert reads(lambda: outbox.end_delays(100)).rows < 5 * 100
    assert Operation.objects.filter(asleep=False).count() == 100 + 1
    assert not Operation.objects.get(pk=last.pk).asleep
    assert len(outbox.due_tasks()) == 5
    assert sorted(each.name for each in queues.delays()) == QUEUES


def test_counting_the_calls_of_another_deployment_can_stop_early(fill):
    fill(FEW, "delayed")
    Operation.objects.update(deployment="blue")
    assert deployments.foreign() == [("blue", FEW)]
    assert deployments.foreign(most=10) == [("blue", 10)]
    assert reads(lambda: deployments.foreign(most=10)).rows < 30


def open_overview():
    client = Client()
    client.force_login(
        User.objects.get_or_create(username="a", is_staff=True, is_superuser=True)[0]
    )
    assert client.get("/admin/operations/overview/").status_code == 200


def run_doctor():
    assert not [one for _, found in examine() for one in found if "Cannot check" in one.problem]


def scrape():
    (up,) = (each for each in SekaliCollector().collect() if each.name == "sekali_source_up")
    assert all(sample.value for sample in up.samples)


@pytest.mark.in_ci("published-open_overview")
@pytest.mark.usefixtures("broker", "locks", "cache_server")
@pytest.mark.parametrize("work", [open_overview, run_doctor, scrape])
@pytest.mark.parametrize("way", ["published", "delayed"])
def test_a_report_reads_the_backlog_at_most_once(fill, work, way, monkeypatch):
    # A session's counts are published a moment after it has closed.
    monkeypatch.setattr("django.db.connections.close_all", lambda: None)
    fill(MANY, way, analyzed=True)
    assert reads(work).rows < 1.2 * MANY
