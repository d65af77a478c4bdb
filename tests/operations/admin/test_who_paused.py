"""The way from the overview to a pause, and what a paused call says about that pause."""

import re
from unittest import mock

import pytest

from operations.models import Pause
from operations.store.controls import kind_controls, pause_set, pauses
from operations.store.controls.audit import Author
from tests.lab.accepting import accept, operator
from tests.operations.admin.call_pages import ADMIN
from tests.operations.operators.dead_letters.dead import KIND
from tests.operations.operators.dead_letters.pages import read

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database", "locks", "broker")]


@pytest.fixture
def said(staff):
    """Return what a viewer reads about pauses on the page of a waiting call."""
    viewer, page = staff("view_operation"), f"{ADMIN}/operation/{accept(publish=False)}/change/"
    return lambda: re.findall('"message">((?:Paused by|Reason:) .*?)<', read(viewer, page))


def test_the_overview_leads_to_pauses_while_nothing_is_paused(chief, staff):
    pages = [read(each, f"{ADMIN}/overview/") for each in (chief, staff("view_operation"))]
    assert ['/pause/">Pause or resume' in page for page in pages] == [True, False]


def test_each_pause_has_its_own_author_and_reason(said):
    assert said() == []
    pauses.pause(operator("ann"), "<b>No paper", kinds=[KIND])
    pauses.pause(Author("command line: bob"), "A deploy", kinds=["scripted.*"])
    by_bob = "Paused by bob, at the command line: A deploy"
    assert sorted(said()) == ["Paused by ann: &lt;b&gt;No paper", by_bob]
    pauses.resume(operator("cem"), "A deploy", kinds=[KIND])
    assert said() == [by_bob]


def test_other_decisions_with_the_same_reason_do_not_count(said):
    pauses.pause(operator("ann"), "Incident", kinds=[KIND])
    pauses.resume(operator("ann"), "Incident", kinds=[KIND])
    pauses.pause(operator("bob"), "Incident", kinds=[KIND])
    kind_controls.change(KIND, operator("cem"), "Incident", rate=5)
    assert said() == ["Paused by bob: Incident"]


def test_a_task_that_was_deployed_during_a_pause_names_its_author(said):
    before_deploy = [name for name in pauses.matching(["scripted.*"]) if name != KIND]
    with mock.patch.object(pauses, "_named_by", return_value=before_deploy):
        pauses.pause(operator("ann"), "A deploy", kinds=["scripted.*"])
    pauses.hold_newcomers()
    assert pause_set.NEWCOMER + KIND in Pause.objects.get().patterns
    assert said() == ["Paused by ann: A deploy"]


def test_no_author_is_guessed_without_an_audit_entry(said):
    pauses.pause(operator("ann"), "No paper", kinds=[KIND])
    Pause.objects.update(reason="Years ago")
    assert said() == ["Reason: Years ago"]
