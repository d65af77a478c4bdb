"""The tabs, and the row of states above the list of calls."""

import re
from datetime import timedelta
from html import unescape

import pytest
from django.db.models.functions import Now

from operations.admin import call_states
from operations.models import Operation
from tests.lab.accepting import accept, backlog
from tests.operations.operators.dead_letters.dead import KIND, die, succeed
from tests.operations.operators.dead_letters.pages import read
from tests.operations.store.steps import claim

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database", "locks", "broker")]
ADMIN = "/admin/operations/"
LIST = f"{ADMIN}operation/"
GUARDED = ["lettergroup", "deadletter", "replayrun", "kindcontrol", "schedule", "auditentry"]
LABELS = [
    *("Queued", "Running", "Retrying", "Scheduled", "Sleeping"),
    *("Dead", "Done", "Refused", "Cancelled"),
]


@pytest.fixture(autouse=True)
def _patient_counts(monkeypatch):
    monkeypatch.setattr(call_states, "COUNT_TIME", 120_000)


def nav(page, label):
    return page.partition(f'aria-label="{label}"')[2].partition("</nav>")[0]


def links(page, label):
    return re.findall(r'href="([^"]+)"', nav(page, label))


def counts(page):
    return dict(re.findall(r">(\w+) <span[^>]*>([^<]*)", nav(page, "States")))


def reachable(client, start):
    tabs = links(read(client, f"{ADMIN}{start}/"), "Sekali")
    pages = {url for tab in tabs for url in links(read(client, tab), "Pages of this tab")}
    return {url.split("/")[-2] for url in {*tabs, *pages}}


def one_in_each_state(kind=KIND, **payload):
    def new():
        return accept(kind, publish=False, **payload)

    succeed(new())
    die(new())
    claim(new())
    later = Now() + timedelta(days=1)
    asleep = {"asleep": True, "not_before": later, "due_at": later}
    ended = {"due_at": None, "finished_at": Now()}
    for columns in (
        {},
        {"attempts": 1, "cancel_requested": True},
        asleep,
        {**asleep, "attempts": 1, "waiting": {"type": "sleep", "name": "night"}},
        {**ended, "state": "failed", "error": {}},
        {**ended, "state": "cancelled"},
    ):
        Operation.objects.filter(pk=new()).update(**columns)


def test_nine_tabs_lead_to_every_page(chief):
    assert len(links(read(chief, LIST), "Sekali")) == 9
    others = "overview", "operation", "queue", "worker", "service"
    assert reachable(chief, "worker") == {*GUARDED, *others} - {"deadletter"}  # a cause links to it
    index = read(chief, ADMIN)
    assert all(f">{name}</a>" in index for name in ("Calls", "Tasks", "Bulk actions"))


def test_a_single_permission_gives_a_tab_that_opens(staff):
    for model in GUARDED:
        assert reachable(staff(f"view_{model}"), model) == {model}


def test_each_call_has_one_state_that_reads_the_same_everywhere(chief):
    one_in_each_state()
    page, overview = read(chief, LIST), read(chief, f"{ADMIN}overview/")
    assert counts(page) == {"All": "9", **dict.fromkeys(LABELS, "1")}
    for label, url in zip(LABELS, links(page, "States")[1:], strict=True):
        assert f"<span>{label}</span> <strong>1<" in overview
        rows = read(chief, unescape(url))
        assert re.findall(r'field-status"><span[^>]*>(\w+)', rows) == [label.lower()]
        assert counts(rows) == counts(page)


def test_counts_follow_the_other_filters(chief):
    one_in_each_state(number=1)
    Operation.objects.update(scope="north", request_id="first")
    one_in_each_state(number=2)
    accept("scripted.fifo", publish=False, number=2)
    for query, each in (("scope=north", 1), ("where=number%3D1", 1), (f"kind={KIND}", 2)):
        for state in ("", "backlog", "done"):
            found = counts(read(chief, f"{LIST}?{query}&state={state}"))
            assert found == {"All": str(9 * each), **dict.fromkeys(LABELS, str(each))}
    assert counts(read(chief, f"{LIST}?q=first")) == {"All": "9", **dict.fromkeys(LABELS, "1")}
    in_one = counts(read(chief, f"{LIST}?q=first&state=dead"))
    assert in_one == {**dict.fromkeys(LABELS, ""), "All": "1+", "Dead": "1"}


def test_a_filter_for_several_states_marks_each_of_them(chief):
    row = nav(read(chief, f"{LIST}?state=backlog"), "States")
    assert re.findall(r'aria-current="page">(\w+)', row) == ["Queued", "Retrying"]
    assert "Sleeping" not in row


def test_a_filtered_list_of_all_states_offers_to_cancel(chief):
    backlog(1)
    assert "Cancel all" not in read(chief, LIST)
    assert "Cancel all unfinished" in read(chief, f"{LIST}?kind={KIND}")


def test_celerys_own_successes_count_nowhere(chief):
    succeed(accept(publish=False))
    Operation.objects.update(kind="celery:celery.backend_cleanup")
    assert counts(read(chief, f"{LIST}?state=dead"))["Done"] == "0"
    assert "<span>Done</span> <strong>0<" in read(chief, f"{ADMIN}overview/")


def test_a_slow_count_is_left_out_and_the_list_still_opens(chief, monkeypatch):
    backlog(2)
    slow = Operation.objects.extra(where=["pg_sleep(600) IS NULL"])
    monkeypatch.setattr(call_states, "listed", lambda *_: (slow, ()))
    monkeypatch.setattr(call_states, "COUNT_TIME", 200)
    found = counts(read(chief, f"{LIST}?state=queued"))
    assert found == {**dict.fromkeys(LABELS, ""), "All": "2+", "Queued": "2"}


def test_breadcrumbs_have_the_markup_of_this_version_of_django(chief):
    def tags(address):
        return re.findall(r'<(\w+) class="breadcrumbs"', chief.get(address).text)

    (expected,) = tags("/admin/auth/group/")
    pages = f"{LIST}by-hand/", f"{ADMIN}kindcontrol/{KIND}/change/", "/admin/locks/leaserow/"
    for address in (LIST, *pages):
        assert tags(address) == [expected], address
