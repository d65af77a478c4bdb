"""Adding, changing and controlling stored schedules."""

import re
from datetime import timedelta
from html import unescape

import pytest
from django.forms import ValidationError
from django.utils import timezone, translation

from operations import operation, testing
from operations.admin.schedules import ScheduleAdmin
from operations.definitions import registry
from operations.models import AuditEntry, Operation, Schedule, StoredSchedule
from operations.operators.controls.interval_field import IntervalField
from sekali import discovery
from tests.operations.admin.call_pages import confirmation

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "db")]
LIST, STORED = "/admin/operations/schedule/", "/admin/operations/storedschedule/"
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
    return f"{STORED}{StoredSchedule.objects.get().pk}/change/"


def test_a_schedule_is_previewed_and_added(chief, report):
    assert "add/" in chief.get(LIST).text
    assert chief.get(f"{STORED}add/").status_code == 200
    page = chief.post(f"{STORED}add/", FORM | {"preview": "1", "reason": ""}).text
    assert len(set(re.findall(r"Mon \S+ 09:00:00 WIB", page))) == 5
    assert not StoredSchedule.objects.exists()
    assert chief.post(f"{STORED}add/", FORM | {"owner": "chief"}).status_code == 302
    double_click = chief.post(f"{STORED}add/", FORM | {"owner": "chief"}, follow=True)
    assert ("Saved: weekly" in double_click.text, "exists" in double_click.text) == (True, False)
    assert "exists" in chief.post(f"{STORED}add/", FORM).text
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
        errors = chief.post(f"{STORED}add/", FORM | {field: value}).context["form"].errors
        assert text in str(errors[field].as_data()), (field, value)
    assert not StoredSchedule.objects.exists()
    assert chief.get(f"{STORED}x/change/").status_code == 404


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
    assert "timetable to 0 9 * * MON" in chief.get(url).text


def test_a_viewer_sees_no_arguments_and_changes_nothing(staff, report):
    url, viewer = saved(report), staff("view_schedule")
    for page in (viewer.get(LIST).text, viewer.get(url).text):
        assert ("every 7 days" in page, "Lovelace" in page) == (True, False)
    assert viewer.get(f"{STORED}add/").status_code == 403
    for address in (url, f"{STORED}add/"):
        assert viewer.post(address, FORM).status_code == 403
    for action in ("pause", "delete"):
        assert viewer.post(LIST, {"action": action, "_selected_action": 1}).status_code == 403
    assert AuditEntry.objects.filter(reason__startswith="Refused").count() == 4


def test_a_page_knows_the_kinds_that_only_workers_import_at_their_start(chief, monkeypatch, caplog):
    late = [lambda: operation("t.late")(lambda: None), lambda: 1 / 0]
    monkeypatch.setattr(discovery, "postponed", late)
    assert "t.late" in chief.get(f"{STORED}add/").text
    assert "ZeroDivisionError" in caplog.text


def test_actions_and_a_broken_schedule(chief, report):
    url = saved(report)
    id = "stored weekly"
    assert "state-paused" in confirmation(chief, "pause", id, url=LIST)()
    assert "state-active" in confirmation(chief, "resume", id, url=LIST)()
    submit = confirmation(chief, "run_now", id, url=LIST)
    assert ["applied to 1" in submit(), "already done for 1." in submit()] == [True, True]
    del registry._kinds["t.report"]
    page = confirmation(chief, "run_now", id, url=LIST)()
    assert ("state-broken" in page, "failed for 1" in page) == (True, True)
    assert "kind" in chief.post(url, FORM).context["form"].errors
    confirmation(chief, "delete", id, url=LIST)()
    assert (StoredSchedule.objects.count(), Operation.objects.count()) == (0, 1)
    assert AuditEntry.objects.filter(subject="schedule:weekly").count() == 4


def test_one_list_has_the_declared_and_the_stored_schedules(chief, staff, report, monkeypatch):
    now = timezone.now()
    for name in ("b", "d", "weekly"):
        Schedule.objects.create(name=name, definition="daily", next_at=now, declared_at=now)
    for name in ("a", "c", "weekly"):
        report.schedule(name, every=timedelta(days=7), arguments={"to": "Lovelace"})

    def ticks(client, url=LIST, **query):
        page = client.get(url, query, follow=True).text
        return re.findall(r'name="_selected_action" value="([^"]+)"', page)

    both = ["stored a", "b", "stored c", "d", "weekly", "stored weekly"]
    assert ticks(chief) == ticks(chief, STORED) == both
    assert ticks(chief, q="t.report") == ["stored a", "stored c", "stored weekly"]
    assert ticks(staff("change_schedule")) == ["b", "d", "weekly"]
    assert ticks(staff("view_storedschedule", "delete_storedschedule")) == ticks(chief, q="report")
    assert "Stored schedules" not in chief.get("/admin/").text + chief.get(LIST).text
    monkeypatch.setattr(ScheduleAdmin, "list_per_page", 4)
    assert ticks(chief) + ticks(chief, p=2) == both
    assert chief.get(LIST, {"p": 3}).status_code == 400

    def paused():
        rows = [*Schedule.objects.order_by("name"), *StoredSchedule.objects.order_by("name")]
        return [row.name for row in rows if row.paused]

    confirmation(chief, "pause", "b", "stored weekly", url=LIST)()
    assert (paused(), StoredSchedule.objects.get(name="weekly").paused) == (["b", "weekly"], True)
    confirmation(chief, "pause", "stored a", url=f"{LIST}?q=report", across=1)()
    assert paused() == ["b", "a", "c", "weekly"]
    confirmation(chief, "delete", "b", url=LIST, across=1)()
    assert ticks(chief) == ["b", "d", "weekly"]


def test_an_interval_is_what_was_meant_or_is_refused():
    field = IntervalField(required=False)
    for seconds, texts in {
        3_600: ("3600", "1h", " 1  hour ", "60 min", "01:00:00", "1:00:00", "PT1H"),
        5_400: ("1.5 h", "1h30m", "1 h 30 min"),
        129_600: ("1 12:00:00", "1 day, 12:00:00", "1 day 12 h"),
        1.5: ("1.5", "00:00:01.500000"),
    }.items():
        assert {field.clean(text).total_seconds() for text in texts} == {seconds}
    for message, texts in {
        "could mean 1 h 0 min, or 1 min 0 s": ("01:00", "1:00"),
        "could mean 3600 or 3.6": ("3,600", "3.600", "3,600 s"),
        "such as": ("1 30", "3 600", "1 12:00", "1 h 30", "1,5", "1M", "1 month", "-5", "1e3", "h"),
    }.items():
        for text in texts:
            with pytest.raises(ValidationError, match=message):
                field.clean(text)


def test_a_schedule_with_a_misleading_timetable_can_be_changed_otherwise(chief, report):
    url = saved(report)
    StoredSchedule.objects.update(every=None, cron="*/45 * * * *")
    chief.post(url, FORM | {"cron": "*/45 * * * *", "priority": 3})
    assert StoredSchedule.objects.get().priority == 3


def test_the_form_shows_why_a_timetable_is_ambiguous(chief):
    for typed, text in (
        ({"every": "01:00"}, "could mean 1 h 0 min"),
        ({"cron": "*/90 * * * *"}, "does not fire every 90 minutes"),
        ({"cron": "0 0 * * * *"}, "six fields"),
    ):
        page = chief.post(f"{STORED}add/", FORM | {"cron": "", "timezone": ""} | typed).text
        assert (text in page, "Next runs" in page) == (True, False)
    assert not StoredSchedule.objects.exists()


def test_the_form_of_the_confirmation_page_deletes_a_schedule(chief, report):
    saved(report)
    page = chief.post(LIST, {"action": "delete", "_selected_action": "stored weekly", "index": 0})
    fields = re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', page.text)
    chief.post(LIST, dict(fields) | {"reason": "obsolete"})
    assert not StoredSchedule.objects.exists()
