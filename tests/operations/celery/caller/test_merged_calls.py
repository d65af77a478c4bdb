"""A ``unique`` call is not lost through the options of the call that it merges with."""

from datetime import UTC, datetime, timedelta

import pytest
from celery.exceptions import TaskRevokedError
from django.db import transaction

from operations.models import Operation
from tests.lab.waiting import PATIENCE

pytestmark = pytest.mark.slow

SOON, LATE = (datetime.now(UTC) + timedelta(days=days) for days in (1, 2))


@pytest.fixture(params=[{}, {"debounce": 60}], ids=["unique", "debounce"])
def task(request, app_with_db):
    @app_with_db.task(name="index", shared=False, sekali={"unique": "all", **request.param})
    def index(): ...

    return index


def row_of(result):
    return Operation.objects.get(pk=result.id)


@pytest.mark.quick
@pytest.mark.parametrize("deadlines", [(SOON, LATE), (LATE, SOON)])
def test_the_later_deadline_holds(task, deadlines):
    (row,) = {row_of(each) for each in [task.apply_async(expires=at) for at in deadlines]}
    assert datetime.fromisoformat(row.payload["celery"]["expires"]) == LATE
    assert row.expires_at > SOON + timedelta(hours=12)


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("option", [{"expires": SOON}, {"ignore_result": True}])
def test_a_plain_call_keeps_its_result_and_gets_no_deadline(task, option, is_first):
    if is_first:
        plain, _ = task.delay(), task.apply_async(**option)
    else:
        _, plain = task.apply_async(**option), task.delay()
    assert row_of(plain).expires_at is None
    assert not any(map(row_of(plain).payload["celery"].get, option))


def test_a_worker_obeys_the_merged_deadline_and_not_that_of_its_message(shared_site):
    with shared_site.app() as app:
        task = app.tasks["unique_echo"]
        with transaction.atomic():
            first, alone = (task.apply_async([n], expires=0.001) for n in (1, 2))
            assert task.apply_async([1], expires=LATE).id == first.id
        assert first.get(timeout=PATIENCE) == 1
        with pytest.raises(TaskRevokedError, match="expired"):
            alone.get(timeout=PATIENCE)
