"""What support is told when it looks into a complaint."""

import json
import re
from datetime import datetime
from html import unescape
from io import StringIO

import pytest
from django.contrib.auth.models import User
from django.core.management import CommandError, call_command
from django.test import override_settings

from operations.api import idempotent
from operations.models import AuditEntry, Requests
from operations.operators.erasure import personal_data
from tests.lab.accepting import accept
from tests.operations.http.idempotency.browser import MIDDLEWARE, Browser, add
from tests.operations.operators.dead_letters.pages import read
from tests.operations.operators.requests.rows import (
    CALLS,
    REQUESTS,
    failed,
    keys,
    listed,
    page_of,
    reports,
    run,
    stored,
)

pytestmark = pytest.mark.usefixtures("database")
AUDIT = "/admin/operations/auditentry/"


def operation(*arguments):
    out, err = StringIO(), StringIO()
    call_command("sekali", "calls", "show", *map(str, arguments), stdout=out, stderr=err)
    return out.getvalue(), err.getvalue()


def test_calls_show_shows_each_request_of_a_key_beside_its_calls(locks):
    ann, bob = (str(User.objects.create(username=name).pk) for name in ("ann", "bob"))
    hers, his = accept(publish=False), accept(publish=False)
    killed = failed("k", status=None, minutes=20, owner=ann, calls=[hers])
    paid = stored("k", owner=bob, calls=[his])
    failed("k", owner="987654")
    text, _ = operation("k")
    unknown = "It is running or was lost. Its outcome is unknown."
    _, of_hers, of_his = re.split(f"(?m)^Call +(?:{hers}|{his})$", text)
    assert f"\nRequest: POST /act from ann, id {killed.public_id}. {unknown}\n" in of_hers
    line = f"\nRequest: POST /act from bob, id {paid.public_id}. It got status 201.\n"
    assert line in of_his
    assert line in operation(his)[0]
    out, remarks = operation("k", "--json")
    assert [each["request"]["state"] for each in json.loads(out)] == ["unknown", "succeeded"]
    for each in (text, remarks):
        assert each.count("A request with this key is known") == 1
        assert "got status 500. Its outcome is unknown." in each
    assert "Request:" not in operation(accept(publish=False))[0]


def test_a_name_matches_in_any_case_and_a_url_finds_its_path():
    for name in ("jane", "bob", "Bob"):
        stored(f"of-{name}", owner=str(User.objects.create(username=name).pk))
    stored("paid", path="/café/7/pay/")
    expected = {
        "Jane": ["of-jane"],
        "Bob": ["of-Bob"],
        "BOB": ["of-Bob", "of-bob"],
        "https://shop.example:8443/caf%C3%A9/7/pay/?via=mail": ["paid"],
        "POST http://shop.example/café/7/pay#total": ["paid"],
        "https://shop.example/caf%C3%A9/*": ["paid"],
        **{f"https://shop.example{path}": [] for path in ("", "/other", "/%00%ff")},
    }
    assert {text: keys("find", text) for text in expected} == expected


def test_find_does_not_say_that_a_request_without_a_status_is_running():
    failed("k", status=None)
    out, _ = run("find", "k")
    assert ("\tno status yet\t" in out, "running" in out) == (True, False)


@pytest.mark.slow
def test_results_come_with_the_note_about_requests_that_cannot_be_seen(chief):
    stored("k")
    for text in (run("find", "k")[1], read(chief, REQUESTS), read(chief, f"{REQUESTS}?q=k")):
        assert re.search("still running in its transaction.*was rolled back", text)
    assert run("find", "k", "--json")[1] == ""


@pytest.mark.slow
def test_a_freed_request_is_traced_without_its_key_or_path_in_the_log(chief, staff):
    def found(text):
        return list(chief.get(AUDIT, {"q": text}).context["cl"].result_list)

    ann, call, other = User.objects.create(username="ann"), *(accept(publish=False) for _ in "12")
    row = failed("her-key", owner=str(ann.pk), path="/her-path", calls=[call])
    for each in (row, failed("another")):
        run("free", each.public_id, "--reason=Asked the bank")
    entry = AuditEntry.objects.get(subject=row.subject)
    for text in ("her-key", "Ann", call, row.public_id):
        assert found(text) == [entry]
    assert found("his-key") == found(other) == []
    link = f"{AUDIT}{entry.pk}/change/"
    assert str(call) in read(chief, link)
    assert link in read(chief, f"{CALLS}{call}/change/")
    assert link not in read(chief, f"{CALLS}{other}/change/")
    assert link not in read(staff("view_operation"), f"{CALLS}{call}/change/")
    Requests.objects.filter(pk=stored("her-key").pk).update(id=row.pk)
    assert "Asked the bank" not in read(chief, page_of(Requests.objects.get(pk=row.pk)))
    personal_data.erase(ann.pk)
    assert "her-" not in str(list(AuditEntry.objects.values()))


@pytest.mark.slow
def test_times_name_their_zone_and_until_includes_its_minute_or_day(chief, settings):
    settings.TIME_ZONE = "Europe/Berlin"
    times = {"a": "25 10:02:00", "b": "25 10:02:59", "c": "25 10:03:00", "d": "25 23:59:59"}
    for key, time in (times | {"e": "26 00:00:00"}).items():  # 25 October has 25 hours
        at = datetime.fromisoformat(f"2026-10-{time}+01:00")
        stored(key, created_at=at, repeats=1, repeated_at=at)
    assert "2026-10-25 10:02:59 CET" in read(chief, REQUESTS)
    assert run("find", "b")[0].count("2026-10-25 10:02:59 CET") == 2
    expected = {
        "2026-10-25 10:02": "ba",
        "2026-10-25T10:02%2B01:00": "ba",
        "2026-10-25 10:02:59 CET": "b",
        "2026-10-25": "dcba",
    }
    assert {at: "".join(listed(chief, f"since={at}&until={at}")) for at in expected} == expected
    assert "".join(listed(chief, "until=9999-12-31")) == "edcba"


@pytest.mark.slow
@pytest.mark.parametrize("column", ["owner", "caller"])
def test_the_link_of_a_user_selects_only_that_user(chief, column):
    row = stored("hers", **{column: "987654"})
    stored("987654", owner="5")
    query = unescape(
        re.search(f'href="{REQUESTS}\\?([^"]+)">[^<]*987654', read(chief, page_of(row)))[1]
    )
    assert listed(chief, query) == ["hers"]
    assert "Only the requests of" in read(chief, f"{REQUESTS}?{query}")
    assert chief.get(f"{REQUESTS}?{column}=%00").status_code == 400


@pytest.mark.slow
def test_a_form_shows_the_key_of_its_field(site, chief):
    with override_settings(ROOT_URLCONF=site, MIDDLEWARE=MIDDLEWARE):
        browser = Browser(site)
        browser.serve(idempotent(atomic=True, field="key")(add))
        assert browser.submit().status_code == browser.submit(key="form-7").status_code == 302
    assert listed(chief) == ["form-7", "Form"]
    assert re.findall(r"\(form\)|form-\w+", run("find", "/act")[0]) == ["form-7", "(form)"]
    assert "key form-7" in read(chief, f"{CALLS}?q=/act")


def test_a_form_that_got_a_page_has_an_entry_and_is_not_called_a_success(chief):
    text = read(chief, page_of(stored("form", status=200, is_form=True, is_page=True)))
    assert "may have shown the form's errors" in text
    assert "has succeeded" not in text
    out, remarks = run("find", "form")
    assert "\t200 page\t" in out
    assert remarks.partition("A request also leaves no entry if ")[2].strip() == (
        "it had no key, was refused with a 4xx or was rolled back. If the log has "
        "form_not_protected for a form, its view may have run without an entry."
    )


def test_a_redirect_is_not_called_a_success(chief):
    """A view may refuse a form with a message and a redirect."""
    said = [{"level": 40, "text": "Ann, that is no amount.", "tags": "", "safe": False}]
    refused, created = stored("form", status=302, is_form=True, messages=said), stored("api")
    text = read(chief, page_of(refused))
    assert "responded with a redirect" in text
    assert re.search(r"Messages to the user</dt><dd>error", text)
    assert "has succeeded" not in text
    assert "no amount" not in text
    assert "has succeeded" in read(chief, page_of(created))
    assert "\t302 redirect\t" in run("find", "form")[0]
    assert [reports("find", key)[0]["state"] for key in ("form", "api")] == [
        "redirect",
        "succeeded",
    ]
    with pytest.raises(CommandError, match="responded with status 302"):
        run("free", refused.public_id, "--force", "--reason=test")
