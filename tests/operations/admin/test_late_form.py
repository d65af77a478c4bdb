"""Forms that are sent after somebody else has changed the same row."""

from html.parser import HTMLParser

import pytest
from django.contrib.auth.models import User
from django.test import Client

from operations.models import AuditEntry, KindControl, LetterGroup, OwnerQuota
from operations.operators.dead_letters import groups
from operations.store.controls import kind_controls
from operations.store.controls.kind_controls import control_of
from tests.lab.accepting import operator, owner
from tests.operations.operators.dead_letters.dead import dead_letter
from tests.operations.operators.dead_letters.pages import GROUPS, read

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database")]

KIND = "scripted.local"
PAGE = f"/admin/operations/kindcontrol/{KIND}/change/"


class Form(HTMLParser):
    """What a browser sends of the form on a page, if nobody types anything."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.values: dict[str, str] = {}
        self._text = ""
        self.feed(page.partition('id="content"')[2])

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        given = {name: value or "" for name, value in attrs}
        kind = given.get("type")
        if tag == "textarea":
            self._text = given["name"]
        elif tag == "select":
            self._select = given["name"]
        elif tag == "option" and "selected" in given:
            self.values[self._select] = given["value"]
        elif tag == "input" and kind != "submit" and (kind != "checkbox" or "checked" in given):
            self.values[given["name"]] = given.get("value", "on" if kind == "checkbox" else "")

    def handle_data(self, data: str) -> None:
        if self._text:
            self.values[self._text] = data.strip()
            self._text = ""


def test_it_does_not_resume_a_kind_that_was_paused_meanwhile(chief: Client) -> None:
    """Only the rate was typed."""
    form = Form(read(chief, PAGE)).values
    kind_controls.change(KIND, operator(), "trouble", paused=True, accepting=False)
    answer = chief.post(PAGE, {**form, "rate": "5", "reason": "slower"})
    assert answer.status_code == 302
    control = control_of(KindControl.objects.get(kind=KIND))
    assert (control.accepting, control.paused, control.rate) == (False, True, 5)
    assert AuditEntry.objects.order_by("-pk")[0].reason == "slower"
    form = Form(read(chief, PAGE)).values
    assert chief.post(PAGE, {**form, "accepting": "on", "reason": "mended"}).status_code == 302
    control = control_of(KindControl.objects.get(kind=KIND))
    assert (control.accepting, control.paused) == (True, True)


def test_two_changes_of_the_same_control_are_told(chief: Client) -> None:
    """The second person sees the first change, and may replace it."""
    form = Form(read(chief, PAGE)).values
    kind_controls.change(KIND, operator(), "much slower", rate=2.5)
    answer = chief.post(PAGE, {**form, "rate": "5", "reason": "slower"})
    assert "It is 2.5 now" in answer.text
    assert KindControl.objects.get(kind=KIND).rate == 2.5
    again = Form(answer.text).values
    assert (again["rate"], again["reason"]) == ("5", "slower")
    assert chief.post(PAGE, again).status_code == 302
    assert KindControl.objects.get(kind=KIND).rate == 5


def test_the_care_for_a_group_is_compared_too(chief: Client) -> None:
    """One person takes the group, another one mutes it."""
    page = f"{GROUPS}{dead_letter().signature}/change/"
    form = Form(read(chief, page)).values
    group = LetterGroup.objects.get()
    by = operator("ada")
    User.objects.filter(username="ada").update(is_staff=True)
    groups.look_after(group.pk, by, assignee=by.user, note="I am on it.", muted_until=None)
    assert chief.post(page, {**form, "muted_until": "2999-01-01T00:00"}).status_code == 302
    group.refresh_from_db()
    assert (group.assignee_id, group.note) == (by.user, "I am on it.")
    assert group.muted_until is not None
    assert "It is I am on it. now" in chief.post(page, {**form, "note": "Known."}).text


def test_a_note_keeps_an_assignee_who_has_left(chief: Client) -> None:
    page = f"{GROUPS}{dead_letter().signature}/change/"
    read(chief, page)
    by = operator("ada")  # no member of the staff
    groups.look_after(LetterGroup.objects.get().pk, by, assignee=by.user, note="", muted_until=None)
    form = Form(read(chief, page)).values
    assert chief.post(page, {**form, "note": "Known."}).status_code == 302
    group = LetterGroup.objects.get()
    assert (group.assignee_id, group.note) == (by.user, "Known.")


def test_the_limits_of_a_quota_are_compared_too(chief: Client) -> None:
    """Each by itself."""
    quota = OwnerQuota.objects.create(owner_id=owner(), kind=KIND, most_open=1)
    page = f"/admin/operations/ownerquota/{quota.pk}/change/"
    form = Form(read(chief, page)).values
    OwnerQuota.objects.update(most_open=7)
    assert chief.post(page, {**form, "most_a_day": 9, "reason": "r"}).status_code == 302
    quota.refresh_from_db()
    assert (quota.most_open, quota.most_a_day) == (7, 9)


def test_a_browser_does_not_refill_compared_fields_after_back(chief: Client) -> None:
    form = chief.get(PAGE).context["adminform"].form
    refilled = [field.name for field in form if 'autocomplete="off"' not in str(field)]
    assert refilled == ["reason"]
