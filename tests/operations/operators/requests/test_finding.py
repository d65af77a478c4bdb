"""Support finds a request, in the admin and with commands."""

import json
import re
import uuid
from datetime import timedelta
from html import unescape
from io import StringIO

import pytest
from django.contrib.auth.models import User
from django.core.management import CommandError, call_command
from django.db import connection
from django.test.utils import CaptureQueriesContext
from rest_framework.response import Response

from operations.admin import OperationAdmin
from operations.models import Operation, Requests
from operations.operators.search import request_search
from tests.lab.accepting import accept
from tests.lab.query_plans import explained
from tests.operations.operators.dead_letters.pages import read
from tests.operations.operators.requests.rows import (
    CALLS,
    REQUESTS,
    failed,
    keys,
    listed,
    many,
    page_of,
    reports,
    run,
    stored,
)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]
STILL_RUNNING = "still running in its transaction"


def test_a_repeated_request_is_shown_with_its_call_and_without_its_content(site, jobs, staff):
    @jobs.declare()
    def charge(): ...

    def pay(_request):
        jobs.call(charge)
        return Response("private-answer", 201, headers={"Location": "/private-place"})

    site.serve(pay, scope=lambda _: "acme")
    site.statuses(3, key="k-1", path="/orders/7/pay?via=private-query", body='"private-body"')
    row, call, viewer = Requests.objects.get(), Operation.objects.get(), staff("view_operation")
    (report,) = reports("find", "buyer")
    names = ("key", "user", "scope", "method", "path", "status", "repeats")
    expected = ["k-1", "buyer", "acme", "POST", "/orders/7/pay", 201, 2]
    assert [report[name] for name in names] == expected
    assert report["repeated_at"] > report["created_at"]
    assert [(each["id"], each["state"]) for each in report["calls"]] == [(str(call.pk), "pending")]
    with CaptureQueriesContext(connection) as queries:
        pages = read(viewer, REQUESTS), read(viewer, page_of(row))
        assert not re.search(r'storedresponse"\."(body|headers|messages)', str(list(queries)))
    for text in (*pages, run("find", "k-1")[0]):
        for part in ("k-1", "buyer", "acme", "POST /orders/7/pay", "201", "charge"):
            assert part in text
        assert "private" not in text
    for page in pages:
        assert f"{CALLS}{call.pk}/change/" in page
        assert ">queued<" in page
    assert page_of(row) in pages[0]
    assert page_of(row) in read(viewer, f"{CALLS}{call.pk}/change/")


def test_a_search_for_a_path_that_finds_nothing_says_that_parts_are_hidden(staff):
    stored("k-1", path="/invite/[hidden]")
    viewer = staff("view_operation")
    for text, is_said in {"/invite/Zk3v": True, "/invite/*": False, "k-2": False}.items():
        pages = [read(viewer, f"{address}?q={text}") for address in (REQUESTS, CALLS)]
        for answer in (*pages, "".join(run("find", text))):
            assert ("may be stored as [hidden]" in answer) == is_said


@pytest.mark.quick
def test_a_request_is_found_by_its_key_user_caller_or_path():
    marie = User.objects.create(username="marie", email="marie@example.com")
    first = stored("hers", owner=str(marie.pk), path="/orders/7/pay/", minutes=1)
    stored("deleted", owner="987654", path="/orders/70", method="PUT")
    stored("device", caller="shop.Device 7", minutes=2)
    stored("marie", owner="not-a-number", minutes=3)
    expected = {
        "hers": ["hers"],
        first.public_id: ["hers"],
        "marie": ["hers", "marie"],
        "Marie@example.com": ["hers"],
        marie.pk: ["hers"],
        "987654": ["deleted"],
        "shop.Device 7": ["device"],
        "/orders/7/pay": ["hers"],
        "POST /orders/7/pay/?via=mail": ["hers"],
        "/orders/*": ["deleted", "hers"],
        "PUT /orders/*": ["deleted"],
        **{text: [] for text in ("/orders/7", "/%*", "9" * 40, uuid.uuid4())},
    }
    assert {text: keys("find", text) for text in expected} == expected


@pytest.mark.parametrize(
    "arguments", [[" "], ["a\x00"], ["\ud800"], ["a", "--limit=0"], ["a", f"--before={'0' * 32}"]]
)
def test_the_command_refuses_bad_input(arguments):
    with pytest.raises(CommandError):
        run("find", *arguments)


def test_a_search_continues_where_it_has_reached_its_limit(monkeypatch):
    monkeypatch.setattr(request_search, "WINDOW", 3)
    many(10)
    found, more = [], []
    for _ in range(3):
        out, remarks = run("find", "/many", "--limit=4", "--json", *more)
        found += [each["key"] for each in json.loads(out)]
        more = re.findall(r"(--before) (\S+)", remarks)
        more = more and more[0]
    assert (found, more) == ([f"many-{number}" for number in range(1, 11)], [])


def test_a_search_whose_time_is_up_says_where_to_continue(chief, monkeypatch):
    many(5)
    stored("old", path="/old", minutes=60)
    with monkeypatch.context() as patch:
        patch.setattr(request_search, "TIME_LIMIT", -1)
        page = read(chief, f"{REQUESTS}?q=/old")
        assert "--before" in run("find", "/old")[1]
        assert keys("find", "old") == ["old"]
    older = re.search(r'href="\?([^"]+)">Search older requests', page)[1]
    assert "Nothing matches" in page
    assert listed(chief, unescape(older)) == ["old"]


def test_a_key_and_the_request_of_a_call_are_found_without_reading_the_table(chief):
    many(20_000)
    call = accept(publish=False)
    row = stored("wanted", calls=[call])
    with explained("operations_storedresponse") as statements:
        assert listed(chief, "q=wanted") == ["wanted"]
        assert listed(chief, f"q={uuid.uuid4()}") == []
        assert page_of(row) in read(chief, f"{CALLS}{call}/change/")
    assert max(each.rows for each in statements) < 1_000


def test_a_call_links_back_after_the_retention_has_changed(chief, settings):
    mine, other = accept(publish=False), accept(publish=False)
    row = stored("k", calls=[mine])
    settings.SEKALI_KEY_RETENTION = 3600
    assert page_of(row) in read(chief, f"{CALLS}{mine}/change/")
    assert page_of(row) not in read(chief, f"{CALLS}{other}/change/")


def test_the_list_has_filters_forms_and_the_rows_of_release_0_10(chief):
    stored("repeated", repeats=2, minutes=1)
    said = [{"level": 25, "text": "private", "tags": "", "safe": False}]
    form = stored("form-" + "f" * 32, is_form=True, messages=said, minutes=2)
    failed("<i>failed", path="/<i>", minutes=3)
    old = stored("old", method=None, path=None, calls=[uuid.uuid4()], minutes=120)
    assert listed(chief) == ["repeated", "Form", "&lt;i&gt;failed", "old"]
    assert listed(chief, "only=repeated") == ["repeated"]
    assert listed(chief, "only=unknown") == ["&lt;i&gt;failed"]
    between = f"{old.created_at + timedelta(hours=1):%Y-%m-%d %H:%M}"
    assert (listed(chief, f"until={between}"), len(listed(chief, f"since={between}"))) == (
        ["old"],
        3,
    )
    assert "<i>" not in read(chief, REQUESTS) + read(chief, f"{CALLS}?q=/%3Ci%3E")
    assert "private" not in read(chief, page_of(form))
    assert "rolled back, merged with another or pruned: 1" in read(chief, page_of(old))
    assert [reports("find", "old")[0][name] for name in ("path", "absent_calls")] == [None, 1]
    for query in ("only=x", "since=x", "before=x", f"before={uuid.uuid4()}", "body=x"):
        assert chief.get(f"{REQUESTS}?{query}").status_code == 400
    for id in ("x", uuid.uuid4()):
        assert chief.get(f"{REQUESTS}{id}/change/").status_code == 404


def test_the_search_for_calls_leads_to_the_requests_of_a_key_user_or_path(chief):
    marie = User.objects.create(username="marie", email="marie@example.com")
    row = stored("k-1", owner=str(marie.pk), path="/pay")
    for text in ("marie", "marie@example.com", marie.pk, "/pay"):
        assert page_of(row) in read(chief, f"{CALLS}?q={text}")
    assert f"{REQUESTS}?q=k-1" in read(chief, f"{CALLS}?q=k-1")
    for address in (CALLS, REQUESTS):
        page = read(chief, f"{address}?q=missing")
        assert (STILL_RUNNING in page, page_of(row) in page) == (True, False)


def test_commands_that_find_nothing_say_that_a_running_request_cannot_be_seen():
    assert STILL_RUNNING in run("find", "missing")[1]
    assert run("find", "missing", "--json") == ("[]\n", "")
    with pytest.raises(CommandError, match=STILL_RUNNING):
        call_command("sekali", "calls", "show", "missing")


def test_only_those_who_may_see_all_calls_see_requests(staff, chief, monkeypatch):
    call, viewer = accept(publish=False), staff("view_operation")
    assert REQUESTS not in read(viewer, CALLS)  # there is no tab before the first request
    row = stored("k-1", calls=[call])
    assert REQUESTS in read(viewer, CALLS)
    outsider = staff("view_deadletter")
    assert [outsider.get(each).status_code for each in (REQUESTS, page_of(row))] == [403, 403]
    assert chief.post(f"{REQUESTS}{row.public_id}/delete/", {"post": "yes"}).status_code == 403
    monkeypatch.setattr(
        OperationAdmin, "get_queryset", lambda *_: Operation.objects.filter(pk=call)
    )
    assert (listed(viewer), listed(viewer, "q=k-1"), listed(chief)) == ([], [], ["k-1"])
    assert viewer.get(page_of(row)).status_code == 404
    assert page_of(row) not in read(viewer, f"{CALLS}{call}/change/")


def test_calls_show_takes_a_request_id(locks):
    ids = [accept(publish=False) for _ in range(3)]
    Operation.objects.filter(pk__in=ids[:2]).update(request_id="req-1")
    call_command("sekali", "calls", "show", "req-1", "--json", stdout=(out := StringIO()))
    assert [each["id"] for each in json.loads(out.getvalue())] == list(map(str, ids[:2]))
    with pytest.raises(CommandError, match="Several calls"):
        call_command("sekali", "calls", "cancel", "req-1", "--reason=test")
    with pytest.raises(CommandError, match="There is no call"):
        call_command("sekali", "calls", "show", "")
