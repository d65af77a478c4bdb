"""Runs each row of the rules in the docstring of ``forms``. The other files test the details."""

import re

import pytest
from django.db import transaction
from django.http import HttpResponse, JsonResponse
from django.template.response import TemplateResponse
from django.views.decorators.csrf import csrf_exempt

from operations.api import idempotent
from operations.http.idempotency import forms, second_click
from tests.lab.connecting import on_sqlite
from tests.lab.idempotent_site import is_replay, save, saved
from tests.lab.waiting import wait_until
from tests.operations.http.idempotency.browser import HTMX, NAVIGATION, Browser, add, use_sessions
from tests.operations.http.idempotency.clicks import (
    APP,
    INPUT,
    first_click_running,
    keyed,
    let_pass,
    send,
    waiting_clicks,
)
from tests.operations.http.idempotency.form_views import (
    EXITS,
    LARGE,
    checkout,
    failing_hook,
    reports,
    shop,
    streamed,
)

pytestmark = pytest.mark.slow


def is_new(browser):
    view = keyed(add)
    browser.serve(lambda request: view(request) and view(request))
    assert (browser.submit().status_code, saved()) == (302, 2)
    assert (send(browser, HTMX).status_code, saved()) == (302, 3)


def comes_while_the_first_runs(browser):
    with pytest.MonkeyPatch.context() as patch, first_click_running(browser) as click:
        patch.setattr(second_click, "PLACES", 1)
        waiting = click()
        wait_until(waiting_clicks)
        assert "reload this page" in click(browser).result().text
    let_pass(600)
    assert (is_replay(waiting.result()), is_replay(browser.submit()), saved()) == (True, True, 1)


def comes_in_time(browser):
    shop(browser, lambda request: add(request) and checkout(request))
    browser.dropping_responses().submit()
    second = browser.submit()
    assert (is_replay(second), second.url, "ordered" in second.cookies) == (True, "/thanks", True)
    assert ([*browser.session()], len(browser.load())) == (["order"], 1)


def comes_later_without_a_key(browser):
    browser.serve(idempotent(atomic=True)(add))
    for _ in range(5):
        browser.submit()
        let_pass(3)
    assert saved() == 1
    let_pass(8)
    assert (is_replay(browser.submit()), saved()) == (False, 2)


def comes_later_with_a_key(browser):
    shop(browser, field="once")
    browser.dropping_responses().submit(once="a")
    let_pass(11)
    for late in (browser.submit(once="a") for _ in range(2)):
        assert (is_replay(late), late.url, "ordered" in late.cookies) == (True, "/thanks", False)
    assert [*browser.session()] == ["cart"]


def has_a_key_but_got_a_2xx(browser):
    browser.serve(keyed(lambda request: HttpResponse(request.POST["page"])))
    for headers, page in (NAVIGATION, "Try again"), (HTMX, INPUT), (APP, f"App {INPUT}"):
        assert [is_replay(send(browser, headers, page=page)) for _ in range(2)] == [False, True]
        let_pass(11)
        assert not is_replay(send(browser, headers, page=page))
        browser.load()
        assert not is_replay(send(browser, headers, page=page))
    send(browser, HTMX, page="Paid")
    let_pass(11)
    assert is_replay(send(browser, HTMX, page="Paid"))


def was_edited(browser):
    with first_click_running(browser, sent={"headers": HTMX, "once": "a"}, field="once") as click:
        overlapping = click(name="b")
        wait_until(waiting_clicks)
    assert (overlapping.result().status_code, saved()) == (422, 1)
    assert (browser.submit(HTMX, once="a", name="b").status_code, saved()) == (302, 2)
    assert ([browser.submit(name=name).status_code for name in "ab"], saved()) == ([302] * 2, 4)
    browser.serve(keyed(lambda _: JsonResponse({})))
    assert [send(browser, name=name).status_code for name in "ab"] == [200, 422]


def got_an_error(browser):
    statuses = [400, 307, 308, 503, 200, 302]
    remaining = iter(statuses)

    def view(_request):
        status = next(remaining)
        transaction.set_rollback(status == 200)
        return HttpResponse(status=status)

    browser.serve(idempotent(atomic=True)(view))
    assert [browser.submit().status_code for _ in range(7)] == [*statuses, 302]


def lost_its_response(browser):
    def with_template(request):
        return failing_hook(request) and TemplateResponse(request, "thanks")

    for runs, (view, status) in enumerate([(failing_hook, 302), (with_template, 409)], 1):
        shop(browser, view)
        assert browser.submit().status_code == 500
        let_pass(600)
        assert (browser.submit().status_code, [*browser.session()], saved()) == (
            status,
            ["order"],
            runs,
        )


def is_another_guests(browser):
    first, second = (Browser(browser.site, is_guest=True) for _ in range(2))
    first.serve(csrf_exempt(keyed(add)))
    second.load()
    second.token = first.token
    assert [is_replay(each.submit()) for each in (first, second) * 2] == [False, False, True, True]
    json = {"idempotency_key": "a" * 32}, "application/json"
    sent = (each.client.post("/act", *json, headers=HTMX) for each in (first, second))
    assert [*map(is_replay, sent)] == [False, True]


def cannot_be_stored(browser):
    for key, respond in enumerate([streamed, lambda _: HttpResponse(LARGE)]):
        browser.serve(keyed(lambda request, respond=respond: save() and respond(request)))
        for headers, runs in (NAVIGATION, 2), (HTMX, 1):
            before = saved()
            for _ in range(2):
                send(browser.dropping_responses(), headers, idempotency_key=key)
            assert saved() - before == runs


def cannot_be_recognized(browser):
    for name in ("script", "no token", "in dispatch"):
        make, headers, fields, *_ = EXITS[name]
        browser.serve(csrf_exempt(make()))
        for _ in range(2):
            browser.submit(headers, **fields)
    assert saved() == 6
    guest, statuses = Browser(browser.site, is_guest=True), iter([200, 201])
    guest.serve(idempotent(atomic=True)(lambda _: HttpResponse(status=next(statuses))))
    with on_sqlite():
        assert [guest.submit().status_code for _ in range(2)] == [200, 201]


#: By the number of a row: its story, and how many views that reports as not protected.
ROWS = {
    "1": (is_new, 0),
    "2": (comes_while_the_first_runs, 0),
    "3": (comes_in_time, 0),
    "4": (comes_later_without_a_key, 0),
    "5": (comes_later_with_a_key, 0),
    "6": (has_a_key_but_got_a_2xx, 0),
    "7": (was_edited, 0),
    "8": (got_an_error, 0),
    "9": (lost_its_response, 0),
    "10": (is_another_guests, 0),
    "11": (cannot_be_stored, 2),
    "12": (cannot_be_recognized, 4),
}


@pytest.mark.parametrize("row", ROWS)
def test_each_row(browser, settings, caplog, row):
    use_sessions(settings, "signed_cookies")  # so that a dropped response loses its session
    story, reported = ROWS[row]
    story(Browser(browser.site))
    assert len(reports(caplog)) == reported


def test_the_docstring_has_these_rows():
    assert re.findall(r"(?m)^(\d+)\. The form ", forms.__doc__) == [*ROWS]
