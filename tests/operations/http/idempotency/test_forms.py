"""Forms that a browser submits to Django's own views."""

import io
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest import mock
from urllib.parse import urlencode

import pytest
from django.contrib import messages
from django.core.exceptions import PermissionDenied
from django.core.files.uploadedfile import SimpleUploadedFile
from django.db import DEFAULT_DB_ALIAS, connection, connections, transaction
from django.http import Http404, HttpResponse
from django.shortcuts import redirect
from django.test.client import MULTIPART_CONTENT, encode_multipart
from django.utils.safestring import SafeData, mark_safe
from django.utils.translation import gettext_lazy
from django.views.decorators.csrf import csrf_exempt

from operations.api import idempotent
from operations.definitions import seals
from operations.http.idempotency import forms, second_click
from operations.models import StoredResponse
from operations.models.stored_response import has_public_id
from operations.testing import resend_requests
from tests.lab.idempotent_site import closing, is_replay, save, saved
from tests.lab.waiting import wait_until
from tests.operations.http.idempotency.browser import NAVIGATION, add
from tests.operations.http.idempotency.clicks import first_click_running, let_pass, waiting_clicks

pytestmark = pytest.mark.slow


@pytest.mark.quick
@pytest.mark.parametrize(
    ("decorator", "rows"), [(idempotent(atomic=True), 1), (lambda view: view, 2)]
)
@pytest.mark.req("K3")
def test_a_form_that_is_sent_twice_counts_once(browser, either_mode, decorator, rows):
    browser.serve(decorator(add))
    first, second = browser.dropping_responses().submit(name="a"), browser.submit(name="a")
    assert (saved(), second.status_code, second.url == first.url) == (rows, 302, rows == 1)
    assert browser.load() == [["Saved", "toast success"]]


@pytest.mark.quick
@pytest.mark.parametrize("mode", ["atomic", "atomic_requests", "non_atomic"])
def test_a_second_click_waits_for_the_first(browser, request, mode):
    if mode == "atomic_requests":
        request.getfixturevalue(mode)
    with first_click_running(browser, atomic=mode != "non_atomic") as click:
        second = click(browser)
        wait_until(lambda: waiting_clicks() == 1)
    assert (second.result().status_code, is_replay(second.result()), saved()) == (302, True, 1)
    assert browser.load() == [["Saved", "toast success"]]
    assert StoredResponse.objects.get().repeats == 1


def test_a_second_click_runs_the_view_if_the_first_fails(browser):
    with first_click_running(browser, lambda request: add(request) and 1 / 0) as click:
        second = click()
        wait_until(lambda: waiting_clicks() == 1)
    assert (second.result().status_code, is_replay(second.result()), saved()) == (302, False, 1)


def test_only_a_few_clicks_wait_and_the_others_never_run_the_view(browser):
    with first_click_running(browser) as click:
        waiting = [click() for _ in range(second_click.PLACES)]
        wait_until(lambda: waiting_clicks() == second_click.PLACES)
        further = click().result()
        assert (further.status_code, further["Content-Type"]) == (202, "text/html; charset=utf-8")
        assert "still being processed" in further.text
        assert "the reload only shows its result" in further.text
    assert ({each.result().status_code for each in waiting}, saved()) == ({302}, 1)


def test_a_click_that_has_waited_too_long_gets_the_projects_page(browser, settings, monkeypatch):
    loaders = [("django.template.loaders.locmem.Loader", {forms.TEMPLATE: "Moment: {{ code }}"})]
    backend = "django.template.backends.django.DjangoTemplates"
    settings.TEMPLATES = [{"BACKEND": backend, "OPTIONS": {"loaders": loaders}}]
    monkeypatch.setattr(second_click, "LONGEST_WAIT", 0.2)
    with first_click_running(browser) as click:
        assert click().result().text == "Moment: request_in_progress"
    assert saved() == 1


def test_a_late_reload_of_that_page_is_a_repeat_until_the_user_has_seen_the_result(
    browser, monkeypatch
):
    monkeypatch.setattr(second_click, "LONGEST_WAIT", 0)
    with first_click_running(browser) as click:
        assert click(browser).result().status_code == 202
    let_pass(600)
    assert is_replay(browser.submit())
    let_pass(11)
    assert not is_replay(browser.submit())


def test_the_time_that_a_click_has_waited_does_not_make_it_a_new_action(browser, monkeypatch):
    monkeypatch.setattr(forms, "REPLAY_FOR", timedelta(microseconds=1))
    with first_click_running(browser) as click:
        second = click()
        wait_until(lambda: waiting_clicks() == 1)
    assert is_replay(second.result())
    let_pass(600)
    assert not is_replay(browser.submit())


def test_after_ten_seconds_it_runs_again_and_both_requests_stay(browser, either_mode):
    browser.serve(idempotent(atomic=True)(add))
    browser.submit()
    first = StoredResponse.objects.get().public_id
    let_pass(11)
    assert [is_replay(browser.submit()) for _ in range(2)] == [False, True]
    assert StoredResponse.objects.get(has_public_id(first)).repeats == 0
    rows = StoredResponse.objects.order_by("created_at")
    assert [(row.is_form, row.repeats) for row in rows] == [(True, 0), (True, 1)]


@pytest.mark.quick
def test_other_content_or_another_page_is_a_new_action(browser):
    def submit(name, text):
        return is_replay(browser.submit(name=name, file=SimpleUploadedFile("a.txt", text)))

    browser.serve(idempotent(atomic=True)(add))
    assert [submit("a", b"1"), submit("b", b"1"), submit("a", b"2")] == [False] * 3
    assert submit("a", b"1")
    browser.load()
    assert not submit("a", b"1")


@pytest.mark.parametrize(
    ("headers", "rows"),
    [
        ({"Upgrade-Insecure-Requests": "1"}, 1),
        ({}, 2),
        ({"Sec-Fetch-Mode": "cors", "Upgrade-Insecure-Requests": "1"}, 2),
        ({"Upgrade-Insecure-Requests": "1", "HX-Request": "true"}, 2),
        ({"Upgrade-Insecure-Requests": "1", "X-Requested-With": "XMLHttpRequest"}, 2),
        ({"Upgrade-Insecure-Requests": "1", "X-Requested-With": "com.example.app"}, 1),
        ({"Sec-Fetch-Mode": "navigate", "X-Requested-With": "com.example.app"}, 1),
        ({"Sec-Fetch-Mode": "cors", "X-Requested-With": "com.example.app"}, 2),
    ],
)
def test_only_a_navigation_makes_the_token_a_key(browser, headers, rows):
    browser.serve(idempotent(atomic=True)(add))
    assert ([browser.submit(headers).status_code for _ in range(2)], saved()) == ([302] * 2, rows)


@pytest.mark.parametrize(
    ("size", "seconds", "is_repeat"),
    [(1, 55, True), (1, 62, False), (2_000_000, 150, True), (2_000_000, 165, False)],
)
def test_an_upload_is_a_repeat_for_a_minute_and_a_second_for_each_20_kb(
    browser, size, seconds, is_repeat
):
    browser.serve(idempotent(atomic=True)(add))
    browser.submit(file=SimpleUploadedFile("a", bytes(size)))
    let_pass(seconds)
    assert is_replay(browser.submit(file=SimpleUploadedFile("a", bytes(size)))) is is_repeat


@pytest.mark.parametrize("type", [MULTIPART_CONTENT, "application/x-www-form-urlencoded"])
@pytest.mark.parametrize(("ignore", "rows"), [(["captcha"], 2), ([], 3)])
def test_an_ignored_field_may_differ_between_two_clicks(browser, type, ignore, rows):
    browser.serve(idempotent(atomic=True, ignore=ignore)(add))
    for captcha, name in enumerate("aab"):
        fields = {"csrfmiddlewaretoken": browser.token, "name": name, "captcha": captcha}
        body = fields if type == MULTIPART_CONTENT else urlencode(fields)
        browser.client.post("/act", body, type, headers=NAVIGATION)
    assert saved() == rows


def test_ignore_names_no_member_of_json_and_no_parameter_of_the_query(site):
    site.serve(ignore=["captcha"])
    assert [site.send(f'{{"captcha": {n}}}').status_code for n in (1, 2)] == [201, 422]
    assert [site.send(key="2", path=f"/?captcha={n}").status_code for n in (1, 2)] == [201, 422]
    with pytest.raises(TypeError, match="ignore takes a list of names"):
        idempotent(atomic=True, ignore="captcha")(add)


def test_a_token_from_the_cookie_is_no_key(browser):
    browser.serve(idempotent(atomic=True)(add))
    browser.token = browser.client.cookies["csrftoken"].value
    assert ([browser.submit().status_code for _ in range(2)], saved()) == ([302] * 2, 2)


def test_a_change_of_the_session_before_the_view_is_kept_and_not_blamed_on_it(browser):
    def outer(request):
        request.session["seen"] = True
        return idempotent(atomic=True)(add)(request)

    browser.serve(outer)
    browser.submit()
    assert browser.client.session["seen"]
    assert is_replay(browser.submit())


@pytest.mark.parametrize(
    ("error", "status"), [(PermissionDenied, 403), (Http404, 404), (OSError, 500)]
)
def test_a_raised_refusal_rolls_back_what_it_would_without_a_key(
    browser, either_mode, error, status
):
    def view(_request):
        save()
        raise error

    browser.serve(idempotent(atomic=True)(view))
    assert browser.submit({}).status_code == status
    kept = saved()
    assert browser.submit().status_code == status
    assert saved() - kept == (0 if status == 500 else kept)
    assert not StoredResponse.objects.exists()


def test_messages_keep_their_kind_and_appear_once(browser):
    def view(request):
        messages.info(request, mark_safe("<b>Safe</b>"))
        messages.error(request, gettext_lazy("<i>Text</i>"))
        return redirect("/page")

    browser.serve(idempotent(atomic=True)(view))
    for first in (browser.dropping_responses(), browser):
        first.token = browser.token
        first.submit()
        shown = list(messages.get_messages(browser.submit().wsgi_request))
        assert [isinstance(each.message, SafeData) for each in shown] == [True, False]
        assert browser.load() == [["<b>Safe</b>", "info"], ["<i>Text</i>", "error"]]


def test_neither_the_token_nor_a_plain_hash_is_stored_or_logged(browser, caplog):
    caplog.set_level("DEBUG", "operations")
    browser.serve(idempotent(atomic=True)(add))
    for _ in range(2):
        browser.submit(password="1234")
    row = StoredResponse.objects.values().get()
    assert row["key"] in caplog.text
    assert browser.token not in str(row) + caplog.text
    assert seals.is_sealed(row["fingerprint"])


@pytest.mark.quick
def test_a_field_replaces_the_token_and_the_ten_seconds(browser, settings):
    browser.serve(idempotent(atomic=True, field="once")(add))
    browser.submit(once="a", name="pen")
    browser.load()
    let_pass(3600)
    settings.SECRET_KEY, settings.SECRET_KEY_FALLBACKS = "new", [settings.SECRET_KEY]
    assert is_replay(browser.submit(once="a", name="pen"))
    assert browser.submit(once="a", name="ink").status_code == 302
    assert saved() == 2
    assert [is_replay(browser.submit(name="no field")) for _ in range(2)] == [False, True]


def test_a_browser_gets_its_refusal_as_a_page(browser):
    browser.serve(idempotent(field="once", atomic=False)(lambda _: HttpResponse(status=500)))
    assert "<h1>Idempotency-Key is not valid</h1>" in browser.submit(once="<é>").text
    _, again = (browser.submit() for _ in range(2))
    assert (again.status_code, "may have been processed" in again.text) == (409, True)


def test_a_view_may_still_choose_its_upload_handlers(browser):
    def view(request):
        request.upload_handlers = request.upload_handlers[1:]
        return redirect(f"/{type(request.FILES['file']).__name__}")

    browser.serve(csrf_exempt(idempotent(atomic=True)(view)))
    sent = [browser.submit(file=SimpleUploadedFile("a.txt", b"1")) for _ in range(2)]
    assert [(each.url, is_replay(each)) for each in sent] == [
        ("/TemporaryUploadedFile", False),
        ("/TemporaryUploadedFile", True),
    ]


def test_a_click_whose_upload_was_cut_off_by_the_next_does_not_run(browser):
    """Django would call the view without the file, and other content would make a new action."""
    browser.serve(idempotent(atomic=True)(add))
    fields = {"csrfmiddlewaretoken": browser.token, "file": SimpleUploadedFile("a", bytes(1000))}
    body, type = encode_multipart("line", fields), "multipart/form-data; boundary=line"
    statuses = [
        browser.client.generic(
            "POST", "/act", body, type, headers=NAVIGATION, **{"wsgi.input": io.BytesIO(arrived)}
        ).status_code
        for arrived in (body[:-500], body)
    ]
    assert (statuses, saved()) == ([400, 302], 1)


def test_the_fixture_sends_a_tests_form_as_a_browser_would(browser, client):
    seen = []

    def view(request):
        seen.append((connection.in_atomic_block, [*request.POST]))
        with request.FILES["file"]:
            return add(request)

    browser.serve(idempotent(atomic=True)(view))
    with resend_requests() as resent:
        for _ in range(2):
            client.post("/act", {"name": "a", "file": SimpleUploadedFile("a.txt", b"1")})
        assert seen == [(True, ["name"])] * 2
        browser.submit({}, file=SimpleUploadedFile("a.txt", b"1"))  # the middleware parses this one
        browser.submit({"HX-Request": "true"}, file=SimpleUploadedFile("a.txt", b"1"))
    assert (resent, saved()) == (["POST /act"] * 3, 4)
    assert len(client.get("/page").json()["messages"]) == 2


def with_hook(hook):
    def view(request):
        transaction.on_commit(hook)
        return add(request)

    return idempotent(atomic=True)(view)


def test_the_ten_seconds_begin_after_the_hooks_of_the_view(browser, either_mode, monkeypatch):
    """The user still waits while a hook sends a mail, and may click again."""
    monkeypatch.setattr(forms, "REPLAY_FOR", timedelta(microseconds=1))
    clicks = []

    def click_again():
        if not clicks:
            with ThreadPoolExecutor(1) as pool:
                clicks.append(pool.submit(closing, browser.dropping_responses().submit))

    browser.serve(with_hook(click_again))
    browser.dropping_responses().submit()
    assert (is_replay(clicks[0].result()), saved()) == (True, 1)
    let_pass(600)
    assert not is_replay(browser.submit())


def test_a_form_whose_hook_has_failed_stays_a_repeat(browser, either_mode):
    browser.serve(with_hook(lambda: 1 / 0))
    assert browser.submit().status_code == 500
    let_pass(600)
    assert (is_replay(browser.submit()), saved()) == (True, 1)


def test_a_slow_commit_uses_none_of_them(browser, either_mode):
    commit = connections[DEFAULT_DB_ALIAS].commit

    def slow_commit():
        let_pass(60)
        commit()

    browser.serve(idempotent(atomic=True)(add))
    with mock.patch.object(connections[DEFAULT_DB_ALIAS], "commit", slow_commit):
        browser.submit()
    assert is_replay(browser.submit())


@pytest.mark.parametrize(("status", "is_renewed"), [(302, True), (200, False)])
def test_each_click_renews_the_time_only_after_a_redirect(browser, monkeypatch, status, is_renewed):
    monkeypatch.setattr(forms, "REPLAY_FOR", timedelta(seconds=1000))
    browser.serve(idempotent(atomic=True)(lambda _: HttpResponse(status=status)))
    browser.submit()
    let_pass(600)
    assert is_replay(browser.submit())
    let_pass(600)
    assert is_replay(browser.submit()) is is_renewed
