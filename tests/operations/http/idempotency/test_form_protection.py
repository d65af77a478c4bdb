"""Each way in which a form can end is protected, is reported, or needs neither."""

import warnings

import pytest
from django.contrib import admin
from django.contrib.auth.decorators import login_required
from django.contrib.auth.mixins import LoginRequiredMixin
from django.contrib.auth.models import Group
from django.http import HttpResponse
from django.utils.decorators import method_decorator
from django.views import View
from django.views.decorators.csrf import csrf_exempt
from rest_framework.viewsets import ViewSetMixin

from operations.api import idempotent
from operations.api.checks import check_views
from operations.http.idempotency import form_protection
from operations.http.idempotency.form_protection import Ending, Unprotected
from operations.testing import resend_requests
from tests.lab.connecting import on_sqlite
from tests.lab.idempotent_site import Open, is_replay, saved
from tests.operations.http.idempotency.browser import HTMX, NAVIGATION, Browser, add, use_templates
from tests.operations.http.idempotency.form_views import (
    EXITS,
    LARGE,
    WITHOUT_TOKEN,
    of_class,
    reports,
    status,
    streamed,
)

pytestmark = pytest.mark.slow


@pytest.fixture
def decisions(monkeypatch):
    decide, made = form_protection.decide, []

    def noting(*args, **kwargs):
        made.append(decide(*args, **kwargs))
        return made[-1]

    monkeypatch.setattr(form_protection, "decide", noting)
    return made


@pytest.mark.quick
def test_the_table_has_each_exit():
    assert {each[3] for each in EXITS.values()} | {Unprotected.DATABASE} == {*Ending, *Unprotected}


@pytest.mark.parametrize(("make", "headers", "fields", "exit", "runs"), EXITS.values(), ids=EXITS)
def test_each_exit(browser, settings, caplog, decisions, make, headers, fields, exit, runs):
    use_templates(settings, large=LARGE)
    browser.serve(csrf_exempt(make()))
    browser.dropping_responses().submit(headers, **fields)
    assert decisions[-1] is exit
    browser.dropping_responses().submit(headers, **fields)
    assert saved() == runs
    is_reported = isinstance(exit, Unprotected)
    assert [exit.value[1] in line for line in reports(caplog)] == [True] * is_reported
    # The fixture gives the other requests a key or a token.
    if fields != WITHOUT_TOKEN and exit not in (Ending.NO_FORM, Unprotected.DRF):
        with warnings.catch_warnings(record=True) as caught, resend_requests(review=True):
            warnings.simplefilter("always")
            browser.client.force_login(browser.site.user)
            browser.submit(headers, again=1, **fields)
        assert [exit.text in str(each.message) for each in caught] == [True] * is_reported


@pytest.mark.parametrize("view", [of_class(Open), status(200)], ids=["DRF", "function"])
@pytest.mark.parametrize("body", ["{}", ""])
@pytest.mark.parametrize(
    ("headers", "is_reported"),
    [
        ({"Sec-Fetch-Site": "same-origin"}, True),
        ({"Sec-Fetch-Site": "same-origin", "Idempotency-Key": "a" * 32}, False),
        ({}, False),
    ],
)
def test_a_script_that_sends_no_form_is_reported_too(
    browser, caplog, view, body, headers, is_reported
):
    browser.serve(view())
    headers = headers | {"X-CSRFToken": browser.token}
    response = browser.client.generic("POST", "/act", body, "application/json", headers=headers)
    assert response.status_code < 300
    assert [Unprotected.SCRIPT.text in line for line in reports(caplog)] == [True] * is_reported


def test_each_action_of_a_viewset_is_reported(browser, caplog):
    def act(_self, _request):
        return HttpResponse()

    cls = idempotent(atomic=True)(type("Likes", (ViewSetMixin, Open), {"like": act, "share": act}))
    for action in ("like", "share", "like"):
        browser.serve(cls.as_view({"post": action}))
        browser.submit(HTMX)
    names = [each.view for each in caplog.records if each.msg == "form_not_protected"]
    assert [name.rpartition("Likes.")[2] for name in names] == ["like", "share"]


def test_a_session_that_has_expired_is_not_blamed_on_the_view(browser, caplog):
    browser.serve(idempotent(atomic=True)(add))
    browser.site.user.set_password("changed elsewhere")
    browser.site.user.save()
    browser.dropping_responses().submit()
    assert (is_replay(browser.submit()), reports(caplog)) == (True, [])


@pytest.mark.quick
def test_a_form_that_is_plain_text_is_reported(browser, caplog):
    browser.serve(csrf_exempt(status(200)()))
    browser.client.post("/act", "a=1", "text/plain", headers=NAVIGATION)
    assert len(reports(caplog)) == 1


def test_a_redirect_to_the_login_is_not_reported(browser, caplog):
    guest = Browser(browser.site, is_guest=True)
    guest.serve(of_class(type("Closed", (LoginRequiredMixin, View), {}))())
    assert (guest.submit().status_code, reports(caplog)) == (302, [])


def test_each_admin_is_reported_under_its_own_name(browser, caplog):
    for name in ("First", "Second"):
        cls = type(
            name, (admin.ModelAdmin,), {"changeform_view": lambda _self, request: streamed(request)}
        )
        cls.changeform_view.__name__ = "changeform_view"
        method_decorator(idempotent(atomic=True), name="changeform_view")(cls)
        browser.serve(cls(Group, admin.site).changeform_view)
        browser.submit()
        browser.submit()
    views = [each.view for each in caplog.records if each.msg == "form_not_protected"]
    assert [each.split(".")[-2] for each in views] == ["First", "Second"]


def test_the_advice_of_the_check_keeps_a_public_get_public(browser):
    def make():
        handlers = {
            "get": lambda _self, _request: HttpResponse(),
            "post": lambda _, request: add(request),
        }
        return type("Comment", (View,), handlers)

    browser.serve(
        idempotent(atomic=True)(method_decorator(login_required, name="post")(make())).as_view()
    )
    (error,) = check_views()
    assert '@method_decorator([login_required, idempotent(...)], name="post")' in error.msg
    protect = method_decorator([login_required, idempotent(atomic=True)], name="post")
    browser.serve(protect(make()).as_view())
    assert (check_views(), [is_replay(browser.submit()) for _ in range(2)]) == ([], [False, True])
    assert Browser(browser.site, is_guest=True).client.get("/act").status_code == 200


@pytest.mark.parametrize("base", [View, Open])
@pytest.mark.parametrize("headers", [NAVIGATION, HTMX, HTMX | {"Idempotency-Key": "a" * 32}])
def test_on_sqlite_a_form_runs_and_is_reported(site, client, settings, caplog, base, headers):
    settings.SECRET_KEY_FALLBACKS, runs = ["old"], []
    site.serve(lambda _: runs.append(1) or HttpResponse(), base=base, field="once", required=True)
    with on_sqlite():
        sent = [client.post("/", {"once": "a" * 32}, headers=headers) for _ in range(2)]
        assert client.post("/", {"name": "no key"}, headers=HTMX).status_code == 400
    assert ([each.status_code for each in sent], len(runs)) == ([200] * 2, 2)
    assert [Unprotected.DATABASE.text in line for line in reports(caplog)] == [True]


@pytest.mark.parametrize("review", [True, False])
def test_the_review_warns_of_a_class_without_post(browser, recwarn, review):
    browser.serve(EXITS["no handler"][0]())
    with resend_requests(review=review):
        assert (browser.submit({}).status_code, saved()) == (302, 1)
    assert sum(Unprotected.IN_DISPATCH.text in str(each.message) for each in recwarn) == review
