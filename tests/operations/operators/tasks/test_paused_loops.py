"""What holds for a task holds for its calls inside ``map()``, ``starmap()`` and ``chunks()``."""

import math

import pytest
from django.db.models.expressions import RawSQL

from operations import testing
from operations.celery.dispatcher import dispatching
from operations.models import Operation
from operations.operators.diagnostics.figures import kind_status, waiting
from operations.store.claiming import claims, map_calls
from operations.store.ending import deferral
from tests.lab.durable import declare
from tests.operations.operators.controls.pausing import kinds

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]
MAIL = "celery:shop.mail"


@pytest.fixture
def tasks(durable_app):
    names = "shop.mail", "shop.export"
    return [declare(durable_app, lambda _: None, name=name) for name in names]


def call_in_loops(task, value=1, **options):
    for loop in task.map([value]), task.starmap([[value]]), task.chunks([[value]] * 2, 1):
        loop.apply_async(**options)


def starts(row):
    return claims.claim(row.pk, row.kind, claimed_by="test", fifo=False) is not None


@pytest.mark.parametrize("sort", ["json", "pickle", "packed", "erased", "of release 0.7"])
def test_python_sql_and_filters_name_the_same_task(tasks, sort):
    options = {"serializer": "pickle"} if sort == "pickle" else {}
    for task in tasks:
        call_in_loops(task, math.nan if sort == "packed" else 1, **options)
    tasks[1].delay({"task": {"task": "shop.mail"}})
    if sort == "erased":
        testing.drain()
        assert not any(row.payload["kwargs"] for row in Operation.objects.all())
    if sort == "of release 0.7":
        Operation.objects.update(payload=RawSQL("payload #- '{celery,sekali,loops_over}'", []))

    rows = Operation.objects.raw(
        f"SELECT *, {map_calls.INNER_KIND} AS inner_kind "
        "FROM operations_operation AS o ORDER BY seq"
    )
    expected = [MAIL] * 4 + ["celery:shop.export"] * 4 + [""]
    assert [row.inner_kind or "" for row in rows] == expected
    assert [map_calls.inner_kind(row.kind, row.payload) for row in rows] == expected
    assert list(Operation.objects.filter(map_calls.over([MAIL])).order_by("seq")) == rows[:4]
    assert not Operation.objects.filter(map_calls.over([])).exists()


@pytest.mark.quick
def test_a_pause_holds_the_loops_of_its_task_and_no_others(tasks):
    for task in tasks:
        call_in_loops(task)
    kinds("pause", "shop.ma*", "--resume-rate=0.001", "--reason=It is down")
    rows = list(Operation.objects.order_by("seq"))
    assert [starts(row) for row in rows] == [False] * 4 + [True] * 4

    for row in rows[:4]:
        deferral.set_aside(row.pk, row.kind)
    dispatching.step()
    assert not Operation.objects.filter(state="pending").exclude(sent_at=None).exists()
    assert waiting.reasons(rows[0])[0].text.startswith("its task shop.mail is paused")
    assert sum(each.held.get("paused", 0) for each in kind_status.list_kinds()) == 4

    kinds("resume", "shop.ma*", "--reason=It is back")
    dispatching.step()
    assert Operation.objects.filter(state="pending").exclude(sent_at=None).count() == 2
    assert [starts(row) for row in rows[:4]] == [True, False, False, False]  # at the pause's rate
