"""What the pages say about **Cancel all**."""

from datetime import timedelta

import pytest
from django.db.models.functions import Now

from operations import operation
from operations.models import ReplayRun
from tests.operations.admin.call_pages import LIST
from tests.operations.operators.dead_letters.pages import RUNS, read

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database", "locks")]


@pytest.fixture(autouse=True)
def _scheduled_call(own_kinds, database):
    @operation("shop.remind")
    def remind(user_id: int) -> None: ...

    remind.using(run_after=timedelta(days=1)).enqueue(101)


@pytest.mark.parametrize("in_time", [True, False])
def test_a_run_that_was_undone_says_so(chief, settings, in_time):
    settings.SEKALI_UNDO_TIME = 3_600
    chief.post(f"{LIST}bulk/?action=cancel&state=scheduled", {"reason": "By mistake"})
    if not in_time:
        ReplayRun.objects.update(starts_at=Now())
    run = ReplayRun.objects.get()
    page = chief.post(f"{RUNS}{run.pk}/change/", {"action": "cancel"}, follow=True).text
    assert ReplayRun.objects.get().state == "cancelled"
    assert ("undone before it started" in page, "Cancelled" in page) == (in_time, not in_time)
    assert ("undone" in read(chief, RUNS)) == in_time
    verb = "undid" if in_time else "cancelled"
    assert f"chief {verb} bulk action {run.pk}" in read(chief, "/admin/operations/auditentry/")


def test_pages_name_a_bulk_action_as_the_manual_does(chief):
    chief.post(f"{LIST}bulk/?action=cancel&state=scheduled", {"reason": "Not needed"})
    ReplayRun.objects.update(starts_at=Now())
    run = ReplayRun.objects.get()
    page = chief.post(f"{RUNS}{run.pk}/change/", {"action": "pause"}, follow=True).text
    assert "Stop this bulk action" in page
    assert f"Bulk action {run.pk}: cancel" in page
    assert f"Bulk action {run.pk}: cancel" in read(chief, RUNS)
    assert f"Bulk action {run.pk} is paused." in read(chief, "/admin/operations/overview/")
    assert str(run) == f"cancel run {run.pk}", "commands print this"


def test_a_search_says_how_to_act_on_all_that_match(chief, staff):
    hint = "need a filter instead of a search"
    assert hint in read(chief, f"{LIST}?q=user_id=101")
    assert hint not in read(chief, f"{LIST}?where=user_id=101")
    assert hint not in read(chief, f"{LIST}?q=user_id=102")
    assert hint not in read(staff("view_operation"), f"{LIST}?q=user_id=101")
