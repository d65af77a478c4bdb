"""Adding, changing and controlling stored schedules."""

import re
from datetime import timedelta
from html import unescape

import pytest
from django.utils import translation

from operations import operation, testing
from operations.kinds import registry
from operations.models import AuditEntry, Operation, StoredSchedule
from tests.operations.admin.test_operations import confirmation

pytestmark = pytest.mark.usefixtures("db")
LIST = "/admin/operations/storedschedule/"
FORM = {
    "name": "weekly",
    "kind": "t.report",
    "cron": "0 9 * * MON",
    "timezone": "Asia/Jakarta",
    "arguments": '{"to": "Lovelace"}',
    "priority": 0,
    "reason": "asked",
}


@pytest.fixture(autouse=True)
def report():
    @operation("t.report", personal=["to"])
    def report(to: str) -> None: ...

    return report


def saved(report):
    report.schedule("weekly", every=timedelta(days=7), arguments={"to": "Lovelace"})
    return f"{LIST}{StoredSchedule.objects.get().pk}/change/"


def test_a_schedule_is_previewed_and_added(chief, report):
    assert "add/" in chief.get(LIST).text
    assert chief.get(f"{LIST}add/").status_code == 200
    page = chief.post(f"{LIST}add/", FORM | {"preview": "1", "reason": ""}).text
    assert len(set(re.findall(r"Mon \S+ 09:00:00 WIB", page))) == 5
    assert not StoredSchedule.objects.exists()
    assert chief.post(f"{LIST}add/", FORM | {"owner": "chief"}).status_code == 302
    assert "exists" in chief.post(f"{LIST}add/", FORM).text
    handle = testing.tick("weekly")
    assert testing.enqueued(report) == [{"to": "Lovelace"}]
    assert Operation.objects.get().owner.username == "chief"
    assert str(handle.id) in chief.get(LIST).text
    entry = AuditEntry.objects.get(action="schedule.add", subject="schedule:weekly")
    assert "Lovelace" not in str(entry.after)


def test_wrong_input_is_explained(chief):
    for field, value, text in (
        ("cron", "0 25 * * *", "Bad hour"),
        ("cron", "*/90 * * * *", "does not fire every 90 minutes"),
        ("cron", "0 9 * * * *", "six fields"),
        ("cron", "", "needs cron"),
        ("timezone", "../x", "IANA"),
        ("every", "60", "either"),
        ("every", "9" * 30, "days"),
        ("arguments", "{}", "required"),
        ("arguments", "[1]", "JSON object"),
        ("arguments", '{"to": "a", "cc": 1}', "no argument 'cc'"),
        ("arguments", "{", "valid JSON"),
        ("owner", "nobody", "no such user"),
        ("scope", "a\tb", "printable"),
        ("name", "a\0", "Null"),
        ("reason", "", "required"),
    ):
        errors = chief.post(f"{LIST}add/", FORM | {field: value}).context["form"].errors
        assert text in str(errors[field].as_data()), (field, value)
    assert not StoredSchedule.objects.exists()
    assert chief.get(f"{LIST}x/change/").status_code == 404


def test_an_edit_keeps_the_context_and_what_others_changed(chief, report, settings):
    settings.SEKALI_MIDDLEWARE = ["operations.middleware.Locale"]
    with translation.override("id"):
        url = saved(report)
    hidden = r'name="(initial-\w+)"(?: value="([^"]*)")?'
    shown = {name: unescape(value) for name, value in re.findall(hidden, chief.get(url).text)}
    report.schedule("weekly", every=timedelta(days=7), arguments={"to": "Hopper"})
    StoredSchedule.objects.update(captured={"Locale": {"language": "id", "timezone": "UTC"}})
    assert chief.post(url, FORM | shown).status_code == 302
    row = StoredSchedule.objects.get()
    assert (row.cron, row.every, row.payload) == ("0 9 * * MON", None, {"to": "Hopper"})
    assert row.captured["Locale"]["language"] == "id"
    assert "timetable: 0 9 * * MON" in chief.get(url).text


def test_a_viewer_sees_no_arguments_and_changes_nothing(staff, report):
    url, viewer = saved(report), staff("view_schedule")
    for page in (viewer.get(LIST).text, viewer.get(url).text):
        assert ("every 7 days" in page, "Lovelace" in page) == (True, False)
    assert viewer.get(f"{LIST}add/").status_code == 403
    for address in (url, f"{LIST}add/"):
        assert viewer.post(address, FORM).status_code == 403
    for action in ("pause", "delete"):
        assert viewer.post(LIST, {"action": action, "_selected_action": 1}).status_code == 403
    assert AuditEntry.objects.filter(reason__startswith="Refused").count() == 4


def test_actions_and_a_broken_schedule(chief, report):
    url = saved(report)
    id = StoredSchedule.objects.get().pk
    assert "state-paused" in confirmation(chief, "pause", id, url=LIST)()
    assert "state-active" in confirmation(chief, "resume", id, url=LIST)()
    submit = confirmation(chief, "run_now", id, url=LIST)
    assert ["applied to 1" in submit(), "applied to 0" in submit()] == [True, True]
    del registry._kinds["t.report"]
    page = confirmation(chief, "run_now", id, url=LIST)()
    assert ("state-broken" in page, "failed for 1" in page) == (True, True)
    assert "kind" in chief.post(url, FORM).context["form"].errors
    confirmation(chief, "delete", id, url=LIST)()
    assert (StoredSchedule.objects.count(), Operation.objects.count()) == (0, 1)
    assert AuditEntry.objects.filter(subject="schedule:weekly").count() == 4
