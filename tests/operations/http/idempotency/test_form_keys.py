"""The forms of scripts and of guests, and the key of ``{% idempotency_key %}``."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from django.db import transaction
from django.http import HttpResponse, JsonResponse, StreamingHttpResponse
from django.shortcuts import redirect, render
from django.template.response import TemplateResponse
from django.urls import path
from django.views.decorators.csrf import csrf_exempt

from operations.api import idempotent
from operations.http.idempotency import second_click
from operations.models import Requests, StoredResponse
from tests.lab.idempotent_site import (
    closing,
    code_of,
    elsewhere,
    is_replay,
    save,
    saved,
)
from tests.lab.waiting import PATIENCE, wait_until
from tests.operations.http.idempotency.browser import (
    HTMX,
    NAVIGATION,
    Browser,
    add,
    hidden_fields,
    use_templates,
)
from tests.operations.http.idempotency.clicks import (
    APP,
    INPUT,
    KEY,
    first_click_running,
    keyed,
    let_pass,
    send,
    waiting_clicks,
)

pytestmark = pytest.mark.slow


def validating(request):
    if request.POST["name"] == "typo":
        return HttpResponse(INPUT)
    return save() and HttpResponse(headers={"HX-Redirect": "/saved"})


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        (HTMX, 200),
        ({"X-Requested-With": "XMLHttpRequest"}, 200),
        ({"Sec-Fetch-Site": "same-origin"}, 200),
        ({"Origin": "http://testserver"}, 200),
        ({"Sec-Fetch-Mode": "cors"}, 422),
        (HTMX | {"Idempotency-Key": KEY}, 422),
    ],
)
def test_only_a_pages_script_may_correct_its_form(browser, headers, status):
    browser.serve(keyed(validating))
    send(browser, headers, name="typo")
    assert send(browser, headers, name="pen").status_code == status
    let_pass(3600)
    assert (send(browser, headers, name="pen").status_code, saved()) == (status, int(status == 200))


@pytest.mark.quick
def test_a_scripts_form_that_is_edited_back_to_an_earlier_value_runs(browser):
    browser.serve(keyed(lambda _: save() and HttpResponse("Saved")))
    assert [is_replay(send(browser, quantity=each)) for each in "22332233"] == [False, True] * 4


def test_so_does_one_whose_view_always_responds_with_the_form(browser):
    browser.serve(keyed(lambda _: save() and HttpResponse(f"Saved {INPUT}")))
    assert [is_replay(send(browser, quantity=each)) for each in "112211"] == [False, True] * 3


@pytest.mark.parametrize(
    ("response", "seconds", "is_reported"),
    [(HttpResponse, 600, True), (HttpResponse, 0, False), (JsonResponse, 600, False)],
)
def test_a_late_repeat_of_html_is_reported(browser, caplog, response, seconds, is_reported):
    browser.serve(keyed(lambda _: save() and response({})))
    send(browser)
    let_pass(seconds)
    assert (is_replay(send(browser)), saved()) == (True, 1)
    assert ("form_repeated_late" in caplog.text) is is_reported


def test_an_edit_that_has_got_errors_leaves_the_success_a_repeat(browser):
    browser.serve(keyed(validating))
    sent = [is_replay(send(browser, name=name)) for name in ("pen", "typo", "pen")]
    assert (sent, saved()) == ([False, False, True], 1)


def test_other_content_is_refused_after_json_and_in_json(browser):
    browser.serve(csrf_exempt(keyed(lambda _: save() and JsonResponse({}))))
    assert [send(browser, name=name).status_code for name in "aab"] == [200, 200, 422]
    assert Requests.objects.get().state == "succeeded"
    browser.serve(csrf_exempt(keyed(add)))
    bodies = ({"idempotency_key": "2", "name": name} for name in "aab")
    sent = (browser.client.post("/act", each, "application/json", headers=HTMX) for each in bodies)
    assert ([each.status_code for each in sent], saved()) == ([302, 302, 422], 2)


def test_drf_refuses_a_scripts_other_content(site):
    site.serve(field="once")
    type = "application/x-www-form-urlencoded"
    sent = (site.send(f"once=a&name={n}", type, key=None, HTTP_HX_REQUEST="true") for n in "ab")
    assert [each.status_code for each in sent] == [201, 422]


@pytest.mark.parametrize(("name", "lasts"), [("pen", True), ("typo", False)])
def test_a_scripts_key_lasts_unless_its_response_hands_it_back(browser, name, lasts):
    browser.serve(keyed(validating))
    assert [is_replay(send(browser, name=name)) for _ in range(2)] == [False, True]
    assert Requests.objects.get().state == ("succeeded" if lasts else "page")
    let_pass(11)
    assert is_replay(send(browser, name=name)) is lasts


@pytest.mark.parametrize(
    ("headers", "respond"), [(HTMX, render), (APP, render), (APP, TemplateResponse)]
)
def test_only_an_input_with_the_name_and_the_key_hands_it_back(browser, settings, headers, respond):
    forms = [INPUT, f"<INPUT value={KEY.replace('-', '&#45;')} name='idempotency_key' />"]
    receipts = [
        "Paid",
        f"<![x]>Your idempotency_key is {KEY}.",
        f'<input name="order" value="{KEY}"><input name="idempotency_key" value="{KEY}2">',
        f"<!-- {INPUT} -->",
    ]
    use_templates(settings, echo="{{ request.POST.page|safe }}")
    browser.serve(keyed(lambda request: respond(request, "echo")))
    for page in forms + receipts:
        StoredResponse.objects.all().delete()
        assert send(browser, headers, page=page).text == page
        assert (StoredResponse.objects.get().content_expires_at is None) is (page in receipts)
        let_pass(11)
        assert is_replay(send(browser, headers, page=page)) is (page in receipts), page


@pytest.mark.parametrize("pause_in", ["view", "view without a transaction", "callback"])
@pytest.mark.parametrize("is_corrected", [False, True], ids=["first", "after errors"])
def test_a_scripts_other_content_gets_422_while_its_key_runs(browser, pause_in, is_corrected):
    has_paused, may_end = threading.Event(), threading.Event()

    def pause():
        has_paused.set()
        assert may_end.wait(PATIENCE)

    def view(request):
        if request.POST["name"] == "card 1":
            transaction.on_commit(pause) if pause_in == "callback" else pause()
        return validating(request)

    def click(name):
        return pool.submit(closing, lambda: send(browser.dropping_responses(), name=name))

    browser.serve(keyed(view, atomic=pause_in != "view without a transaction"))
    if is_corrected:
        send(browser, name="typo")
    with ThreadPoolExecutor(3) as pool:
        click("card 1")
        assert has_paused.wait(PATIENCE)
        same, other = click("card 1"), click("card 2")
        wait_until(lambda: same.done() + other.done() + waiting_clicks() == 2)
        may_end.set()
    assert (is_replay(same.result()), other.result().status_code, saved()) == (True, 422, 1)
    assert (send(browser, name="card 2").status_code, saved()) == (200, 2)


def test_a_script_can_edit_its_form_and_edit_it_back_after_a_failed_callback(browser):
    def view(request):
        if not saved():
            transaction.on_commit(lambda: 1 / 0)
        return validating(request)

    browser.serve(keyed(view))
    assert ([send(browser, name=name).status_code for name in "aba"], saved()) == (
        [500, 200, 200],
        3,
    )


def test_a_success_that_only_shows_the_key_keeps_it_and_gives_its_message_once(browser):
    browser.serve(keyed(lambda request: add(request) and HttpResponse(f'<a href="/orders/{KEY}">')))
    send(browser)
    assert len(browser.load()) == 1
    let_pass(3600)
    assert (is_replay(send(browser)), saved(), browser.load()) == (True, 1, [])


def test_the_form_of_an_android_app_can_be_edited_under_its_key(browser):
    app = NAVIGATION | {"X-Requested-With": "com.example.app"}
    browser.serve(keyed(add))
    assert [is_replay(send(browser, app, name=name)) for name in "aabb"] == [False, True] * 2


@pytest.mark.parametrize("first", [HTMX, NAVIGATION | {"X-Requested-With": "com.example.app"}])
@pytest.mark.parametrize("again", [{}, HTMX | {"Idempotency-Key": KEY}])
def test_a_repeat_that_comes_as_no_form_gets_the_response_without_cookies(browser, first, again):
    def view(request):
        response = add(request)
        response.content = b"Order 7"
        response.set_cookie("voucher", "secret")
        return response

    browser.serve(keyed(view))
    location = send(browser.dropping_responses(), first)["Location"]
    repeat = send(browser, again)
    assert (repeat.status_code, repeat["Location"], repeat.text) == (302, location, "Order 7")
    assert (is_replay(repeat), saved(), "voucher" in repeat.cookies) == (True, 1, False)
    assert send(browser, again, name="other").status_code == 422
    assert not StoredResponse.objects.filter(headers__icontains=location).exists()


def test_such_a_repeat_does_not_run_if_it_cannot_decrypt_the_response(browser):
    browser.serve(keyed(add))
    send(browser)
    StoredResponse.objects.update(encrypted=b"x" * 40)
    assert (code_of(send(browser, {})), saved()) == ((409, "response_not_stored"), 1)


def test_a_scripts_form_that_streams_counts_once(browser):
    browser.serve(keyed(lambda _: save() and StreamingHttpResponse([b"a"])))
    assert send(browser).status_code == 200
    assert (code_of(send(browser)), saved()) == ((409, "response_not_stored"), 1)


def test_a_scripts_refusal_stays_json(browser, monkeypatch):
    monkeypatch.setattr(second_click, "LONGEST_WAIT", 0)
    monkeypatch.setattr(
        Browser, "submit", lambda self, submit=Browser.submit: submit(self, HTMX, once="a")
    )
    with first_click_running(browser, field="once") as click:
        second = click().result()
    assert (code_of(second), bool(second.cookies)) == ((409, "request_in_progress"), False)


@pytest.fixture
def guests(browser, settings):
    """Return a function that serves a view without a CSRF check, and makes three guests."""
    use_templates(settings, form="{% load sekali %}{% csrf_token %}{% idempotency_key %}")

    def serve(decorator):
        view = csrf_exempt(decorator(lambda _: redirect(f"/rows/{save().pk}")))
        browser.serve(view, path("form", lambda request: render(request, "form")))
        return [Browser(browser.site, is_guest=True) for _ in range(3)]

    return serve


def click_twice(guest, fields, headers=NAVIGATION):
    return {guest.client.post("/act", fields, headers=headers).url for _ in range(2)}


@pytest.mark.parametrize("in_session", [False, True], ids=["cookie", "session"])
@pytest.mark.parametrize(
    ("decorator", "headers"),
    [(idempotent(atomic=True), NAVIGATION), (keyed, NAVIGATION), (keyed, HTMX)],
)
def test_each_guest_of_a_cached_page_has_her_own_form(
    guests, settings, decorator, headers, in_session
):
    settings.CSRF_USE_SESSIONS = in_session
    first, second, without_secret = guests(decorator)
    cached = hidden_fields(first.client.get("/form"))
    second.load()
    places = [click_twice(each, cached, headers) for each in (second, first, without_secret)]
    assert ([*map(len, places)], saved()) == ([1, 1, 2], 4)
    later = Browser(first.site, is_guest=True)
    later.load()
    click_twice(later, cached, headers)
    assert [click_twice(each, cached, headers) for each in (second, first)] == places[:2]


def test_a_cached_key_is_not_shared_by_guests_who_fetch_their_own_tokens(guests):
    first, *others = guests(keyed)
    cached = hidden_fields(first.client.get("/form"))
    for each in others:
        each.load()
        assert len(click_twice(each, cached | {"csrfmiddlewaretoken": each.token})) == 1
    assert saved() == 2


def test_a_projects_own_key_needs_no_csrf_token(guests):
    guest, *_ = guests(keyed)
    first = click_twice(guest, {"idempotency_key": KEY})
    guest.load()
    let_pass(3600)
    assert (click_twice(guest, {"idempotency_key": KEY}), saved()) == (first, 1)


def test_a_required_key_does_not_refuse_a_guest_without_a_secret(guests):
    first, second, _ = guests(idempotent(atomic=True, required=True))
    assert len(click_twice(second, hidden_fields(first.client.get("/form")))) == 2


@pytest.mark.quick
def test_the_tag_renders_a_new_key_each_time_and_gives_a_guest_her_cookie(guests, settings):
    guest, *_ = guests(keyed)
    use_templates(settings, form="{% load sekali %}{% idempotency_key %}")
    pages = [hidden_fields(guest.client.get("/form")) for _ in range(2)]
    assert ([len(click_twice(guest, page)) for page in pages], saved()) == ([1, 1], 2)


@pytest.mark.parametrize("atomic", [True, False])
def test_a_fresh_card_token_is_refused_only_while_the_first_click_runs(browser, atomic):
    with first_click_running(browser, sent={"once": "a"}, field="once", atomic=atomic) as click:
        refused = click(card="fresh").result()
        assert click(once="another-form").result().status_code == 302
    assert (refused.status_code, "already been sent" in refused.text, saved()) == (422, True, 2)
    assert (browser.submit(once="a", card="corrected").status_code, saved()) == (302, 3)


def test_an_apps_fresh_card_token_is_refused_too(browser):
    with first_click_running(browser, sent={"headers": APP, "once": "a"}, field="once") as click:
        second = click(card="fresh")
        wait_until(waiting_clicks)
    assert (second.result().status_code, saved()) == (422, 1)


def test_a_fresh_card_token_is_refused_during_the_first_clicks_callbacks(browser):
    statuses = []

    def click_again():
        statuses.append(elsewhere(lambda: send(other, NAVIGATION, card="fresh")).status_code)

    def view(request):
        if "card" not in request.POST:
            transaction.on_commit(click_again)
        save()
        return redirect("/thanks")

    browser.serve(keyed(view))
    other = browser.dropping_responses()
    assert (send(browser, NAVIGATION).status_code, statuses, saved()) == (302, [422], 1)
