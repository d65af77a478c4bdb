"""A form whose view starts a session runs once, and only its second click gets that session."""

import pytest
from django.conf import settings as django_settings
from django.contrib.auth import SESSION_KEY, login, logout
from django.contrib.auth.models import User
from django.shortcuts import redirect
from django.views.decorators.csrf import csrf_exempt

from operations.api import idempotent
from operations.http.idempotency import second_click
from operations.testing import resend_requests
from tests.lab.idempotent_site import is_replay, save, saved
from tests.operations.http.idempotency.browser import (
    HTMX,
    MIDDLEWARE,
    NAVIGATION,
    SESSION_ENGINES,
    Browser,
    add,
    use_sessions,
)
from tests.operations.http.idempotency.clicks import first_click_running, keyed, let_pass, send
from tests.operations.http.idempotency.form_views import reports

pytestmark = pytest.mark.slow


@pytest.fixture(params=SESSION_ENGINES)
def guest(request, site, settings):
    settings.MIDDLEWARE = MIDDLEWARE
    use_sessions(settings, request.param)
    return Browser(site, is_guest=True)


def buy_and_log_in(request):
    request.session["order"] = "begun"
    login(request, User.objects.get(), "django.contrib.auth.backends.ModelBackend")
    request.session["order"] = save() and "placed"
    response = redirect("/thanks")
    response.set_cookie("remember", "me")
    return response


def is_logged_in(browser):
    return SESSION_KEY in browser.client.session


@pytest.mark.quick
@pytest.mark.parametrize("headers", [NAVIGATION, HTMX])
def test_the_second_click_logs_the_guest_in(guest, either_mode, caplog, headers):
    guest.serve(keyed(buy_and_log_in))
    first, second = send(guest.dropping_responses(), headers), send(guest, headers)
    assert (second.url, is_replay(second), saved(), reports(caplog)) == ("/thanks", True, 1, [])
    assert (is_logged_in(guest), guest.session()) == (True, {"order": "placed"})
    for name in (django_settings.CSRF_COOKIE_NAME, "remember"):
        assert second.cookies[name].value == first.cookies[name].value


@pytest.mark.parametrize("method", ["create", "save", "cycle_key", "flush"])
def test_a_click_that_has_waited_gets_the_new_session(guest, method):
    def view(request):
        getattr(request.session, method)()
        request.session["order"] = save() and "placed"
        return redirect(f"/orders/{request.session.session_key}")

    with first_click_running(guest, view) as click:
        second = click(guest)
    assert (is_replay(second.result()), saved(), guest.session()) == (True, 1, {"order": "placed"})
    if method != "flush" and "signed" not in django_settings.SESSION_ENGINE:
        assert second.result().url == f"/orders/{guest.client.session.session_key}"


def is_late(_guest):
    let_pass(11)


def has_another_token(guest):
    guest.load()


def is_another_browser(guest):
    guest.client.cookies.clear()
    guest.load()


@pytest.mark.parametrize("differs", [is_late, has_another_token, is_another_browser])
def test_any_other_duplicate_gets_the_response_without_the_session(guest, differs):
    guest.serve(keyed(buy_and_log_in))
    send(guest.dropping_responses(), NAVIGATION)
    differs(guest)
    second = send(guest, NAVIGATION)
    assert (second.url, saved()) == ("/thanks", 1)
    assert ("remember" in second.cookies, is_logged_in(guest)) == (False, False)


def test_a_browser_without_a_csrf_cookie_gets_no_session(guest):
    guest.serve(csrf_exempt(keyed(buy_and_log_in)))
    guest.client.cookies.clear()
    send(guest.dropping_responses(), NAVIGATION)
    assert (is_replay(send(guest, NAVIGATION)), saved(), is_logged_in(guest)) == (True, 1, False)


@pytest.mark.parametrize(("seconds", "gets_session"), [(600, True), (3700, False)])
def test_a_reload_of_the_waiting_page_gets_it_for_an_hour(
    guest, monkeypatch, seconds, gets_session
):
    monkeypatch.setattr(second_click, "LONGEST_WAIT", 0)
    with first_click_running(guest, buy_and_log_in) as click:
        assert click(guest).result().status_code == 202
    let_pass(seconds)
    assert (guest.submit().url, saved(), is_logged_in(guest)) == ("/thanks", 1, gets_session)


@pytest.mark.parametrize("guest", ["db", "cache"], indirect=True)
def test_a_second_click_does_not_bring_back_a_session_that_has_ended(guest):
    guest.serve(idempotent(atomic=True)(buy_and_log_in))
    first = guest.dropping_responses()
    first.submit()
    first.client.session.delete()
    assert (is_replay(guest.submit()), is_logged_in(guest)) == (True, False)


@pytest.mark.parametrize("guest", ["signed_cookies"], indirect=True)
def test_the_second_click_of_a_logout_logs_out(guest):
    user = Browser(guest.site)
    user.serve(idempotent(atomic=True)(lambda request: logout(request) or add(request)))
    user.dropping_responses().submit()
    assert (is_replay(user.submit()), is_logged_in(user), saved()) == (True, False, 1)


def test_a_later_view_of_the_request_knows_the_new_user(guest):
    guest.serve(
        lambda request: (
            idempotent(atomic=True)(buy_and_log_in)(request)
            and idempotent(atomic=True)(add)(request)
        )
    )
    guest.dropping_responses().submit()
    assert (is_replay(guest.submit()), saved(), is_logged_in(guest)) == (True, 2, True)


def test_the_fixture_resends_a_login_without_a_warning(guest, recwarn):
    guest.serve(idempotent(atomic=True)(buy_and_log_in))
    with resend_requests(review=True) as resent:
        guest.submit({})
    assert (resent, saved(), is_logged_in(guest)) == (["POST /act"], 1, True)
    assert not [each for each in recwarn if each.category is RuntimeWarning]
