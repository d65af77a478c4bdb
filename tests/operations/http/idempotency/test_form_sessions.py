"""The second click of a form gets the first one's session and cookies, and a later one doesn't."""

import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from decimal import Decimal

import pytest
from django.contrib.sessions.backends import db
from django.db import transaction
from django.db.models import F
from django.http import HttpResponse
from django.shortcuts import redirect
from django.template.response import TemplateResponse
from django.urls import path
from django.views import View

from operations.api import idempotent
from operations.http.idempotency import second_click
from operations.http.idempotency.form_session import SessionWatch
from operations.models import StoredResponse
from operations.testing import resend_requests
from tests.lab.idempotent_site import closing, is_replay, save, saved
from tests.lab.waiting import PATIENCE, wait_until
from tests.operations.http.idempotency.browser import (
    MIDDLEWARE,
    SESSION_ENGINES,
    Browser,
    add,
    use_sessions,
    use_templates,
)
from tests.operations.http.idempotency.clicks import first_click_running, let_pass, waiting_clicks
from tests.operations.http.idempotency.form_views import checkout, failing_hook, fill_cart, shop

pytestmark = pytest.mark.slow


@pytest.fixture(params=SESSION_ENGINES)
def visitor(request, site, settings):
    settings.MIDDLEWARE = MIDDLEWARE
    use_sessions(settings, request.param)
    return Browser(site)


@pytest.mark.parametrize("options", [{}, {"field": "once"}, {"atomic": False}], ids=str)
def test_a_checkout_that_empties_its_cart_counts_once(visitor, options):
    shop(visitor, **options)
    first, second = visitor.dropping_responses().submit(once="a"), visitor.submit(once="a")
    assert (second.url, saved(), [*visitor.session()]) == ("/thanks", 1, ["order"])
    assert second.cookies["ordered"].output() == first.cookies["ordered"].output()


@pytest.mark.quick
def test_a_guest_gets_her_first_session_from_the_second_click(visitor):
    def choose(request):
        request.session["choice"] = save().pk
        return redirect("/page")

    guest = Browser(visitor.site, is_guest=True)
    guest.serve(idempotent(atomic=True)(choose))
    guest.dropping_responses().submit()
    assert (is_replay(guest.submit()), saved(), [*guest.session()]) == (True, 1, ["choice"])


def test_a_change_inside_a_value_and_before_the_handler_is_repeated_once(visitor):
    class Wizard(View):
        def dispatch(self, request):
            request.session["cart"].append("ink")
            request.session.modified = True
            return super().dispatch(request)

        def post(self, _request):
            return save() and redirect("/page")

    visitor.serve(idempotent(atomic=True)(Wizard).as_view(), path("cart", fill_cart))
    visitor.client.get("/cart?item=pen")
    visitor.dropping_responses().submit()
    assert (is_replay(visitor.submit()), visitor.session()) == (True, {"cart": ["pen", "ink"]})


def test_the_second_click_leaves_what_the_next_page_has_changed(visitor):
    shop(visitor)
    visitor.submit()
    visitor.client.get("/cart?item=ink")
    visitor.client.cookies["ordered"] = "changed"
    second = visitor.submit()
    assert (is_replay(second), visitor.session()["cart"]) == (True, ["ink"])
    assert "ordered" not in second.cookies


@pytest.mark.parametrize(("seconds", "cart"), [(11, ["pen"]), (0, None)])
def test_a_later_repeat_changes_no_session_and_no_cookie(visitor, seconds, cart):
    shop(visitor, field="once")
    visitor.dropping_responses().submit(once="a")
    visitor.client.get("/cart?item=pen")
    let_pass(seconds)
    repeat = visitor.submit(once="a")
    assert (repeat.url, saved(), visitor.session().get("cart")) == ("/thanks", 1, cart)
    assert ("ordered" in repeat.cookies) is (cart is None)


def test_another_browser_of_the_user_gets_the_redirect_and_keeps_its_session(visitor):
    shop(visitor, field="once")
    visitor.submit(once="a")
    other = Browser(visitor.site)
    other.load()
    other.client.get("/cart?item=pen")
    assert (other.submit(once="a").url, other.session()) == ("/thanks", {"cart": ["pen"]})


@pytest.mark.parametrize("waits", [True, False], ids=["waiting", "control"])
@pytest.mark.parametrize("saves_always", [False, True], ids=["changed", "saved always"])
def test_the_first_click_saves_its_session_before_the_next_page_can(
    browser, settings, monkeypatch, waits, saves_always
):
    """Django saves the session after the hooks, and this hook is slow."""
    settings.SESSION_SAVE_EVERY_REQUEST = saves_always
    if not waits:
        monkeypatch.setattr(SessionWatch, "will_be_saved", False)
    is_in_hook, may_end = threading.Event(), threading.Event()

    def view(request):
        transaction.on_commit(lambda: (is_in_hook.set(), may_end.wait(PATIENCE)))
        return redirect("/thanks") if saves_always else checkout(request)

    def click_and_go_on():
        assert is_replay(browser.submit())
        browser.client.get("/cart?item=ink")

    shop(browser, view)
    with ThreadPoolExecutor() as pool:
        pool.submit(closing, browser.dropping_responses().submit)
        assert is_in_hook.wait(PATIENCE)
        second = pool.submit(closing, click_and_go_on)
        wait_until(lambda: second.done() or waiting_clicks())
        may_end.set()
    second.result()
    assert (browser.session().get("cart") == ["ink"]) is waits


class Basket:
    """It has no ``__eq__``, so it differs from its copy."""


def test_a_session_in_a_cache_may_hold_what_json_cannot(site, settings):
    def prepare(request):
        request.session.update({"basket": Basket(), "cart": {7: (1, 2)}})
        return HttpResponse()

    def view(request):
        request.session["cart"][8] = Decimal("1.5")
        return save() and redirect("/page")

    settings.MIDDLEWARE, settings.SESSION_SAVE_EVERY_REQUEST = MIDDLEWARE, True
    use_sessions(settings, "cache")
    browser = Browser(site)
    browser.serve(idempotent(atomic=True)(view), path("prepare", prepare))
    browser.client.get("/prepare")
    assert [browser.submit().status_code for _ in range(2)] == [302, 302]
    assert (saved(), browser.client.session["cart"]) == (1, {7: (1, 2), 8: Decimal("1.5")})


def test_a_guest_gets_the_session_that_dispatch_has_made_for_her_first_click(visitor):
    class AddToCart(View):
        def dispatch(self, request):
            if not request.session.session_key:
                request.session.save()
            return super().dispatch(request)

        def post(self, request):
            return save() and redirect(f"/carts/{request.session.session_key}")

    guest = Browser(visitor.site, is_guest=True)
    guest.serve(idempotent(atomic=True)(AddToCart).as_view())
    guest.dropping_responses().submit()
    second = guest.submit()
    assert (is_replay(second), saved()) == (True, 1)
    if "signed" not in type(guest.client.session).__module__:  # whose key is its content
        assert second.url == f"/carts/{guest.client.session.session_key}"


@pytest.mark.quick
def test_a_second_click_does_not_undo_a_logout(browser):
    def outer(request):
        request.session["seen"] = True
        if StoredResponse.objects.exists() and request.user.is_authenticated:
            browser.client.session.delete()  # in another tab, while this click waits
        return idempotent(atomic=True)(checkout)(request)

    browser.serve(outer, path("cart", fill_cart))
    browser.client.get("/cart?item=pen")
    browser.dropping_responses().submit()
    assert is_replay(browser.submit())
    assert dict(browser.client.session.items()) == {}


def test_after_a_failed_hook_one_reload_saves_the_session(visitor, either_mode):
    """Django saves no session with a 500. The ten seconds then count from that reload."""
    shop(visitor, failing_hook)
    assert visitor.submit().status_code == 500
    assert StoredResponse.objects.get().busy_until is None
    assert (visitor.submit().url, [*visitor.session()]) == ("/thanks", ["order"])
    StoredResponse.objects.update(repeated_at=F("repeated_at") - timedelta(seconds=11))
    visitor.client.get("/cart?item=pen")
    assert (visitor.submit().url, visitor.session()["cart"], saved()) == ("/thanks", ["pen"], 1)


def test_a_click_that_cannot_wait_for_the_session_still_gets_the_result(browser, monkeypatch):
    monkeypatch.setattr(second_click, "PLACES", 0)
    shop(browser, failing_hook)
    browser.submit()
    StoredResponse.objects.update(busy_until=F("expires_at"))  # as if its process had been killed
    assert (browser.submit().url, [*browser.session()]) == ("/thanks", ["order"])


def test_messages_in_the_session_appear_once(visitor, settings):
    settings.MESSAGE_STORAGE = "django.contrib.messages.storage.session.SessionStorage"
    visitor.serve(idempotent(atomic=True)(add))
    visitor.dropping_responses().submit()
    assert (is_replay(visitor.submit()), visitor.load()) == (True, [["Saved", "toast success"]])


def test_the_fixture_resends_a_checkout_without_a_warning(visitor, recwarn):
    shop(visitor)
    with resend_requests(review=True) as resent:
        assert visitor.submit({}).url == "/thanks"
    assert (resent, saved(), [*visitor.session()]) == (["POST /act"], 1, ["order"])
    assert not [each for each in recwarn if each.category is RuntimeWarning]


def test_a_backend_that_watches_assignments_keeps_the_sessions_owner(browser, settings):
    shop(browser)
    browser.dropping_responses().submit()
    settings.SESSION_ENGINE = __name__
    second = browser.dropping_responses().submit()
    assert (is_replay(second), second.wsgi_request.session.owner) == (
        True,
        str(browser.site.user.pk),
    )


class SessionStore(db.SessionStore):
    """Tracks its owner, as the backend of django-user-sessions does."""

    def __setitem__(self, name, value):
        super().__setitem__(name, value)
        if name == "_auth_user_id":
            self.owner = value

    def clear(self):
        super().clear()
        self.owner = None


class Awkward:
    __hash__ = None

    def __eq__(self, _other):
        raise ValueError

    def __deepcopy__(self, _memo):
        raise RuntimeError


def test_a_value_that_cannot_be_compared_or_copied_fails_no_request(site, settings):
    def outer(request):
        request.session.setdefault("table", Awkward())
        request.session["lock"] = threading.Lock()  # which cannot even be pickled
        response = idempotent(atomic=True)(checkout)(request)
        del request.session["lock"]
        return response

    settings.MIDDLEWARE = MIDDLEWARE
    use_sessions(settings, "cache")
    browser = Browser(site)
    browser.serve(outer, path("cart", fill_cart))
    browser.client.get("/cart?item=pen")
    assert ([browser.submit().url for _ in range(2)], saved()) == (["/thanks"] * 2, 1)
    with resend_requests() as resent:
        assert (browser.submit({}).url, len(resent)) == ("/empty", 1)


@pytest.mark.parametrize("sent", [{}, {"once": "a"}], ids=["token", "key"])
def test_a_late_reload_of_the_waiting_page_empties_the_cart(visitor, monkeypatch, sent):
    monkeypatch.setattr(second_click, "LONGEST_WAIT", 0)
    shop(visitor)
    with first_click_running(visitor, checkout, sent, field="once") as click:
        assert click(visitor).result().status_code == 202
    let_pass(600)
    assert ("ordered" in visitor.submit(**sent).cookies, [*visitor.session()]) == (True, ["order"])


def test_a_reload_without_a_stored_page_empties_the_paid_cart_but_no_later_one(
    visitor, settings, either_mode
):
    use_templates(settings, thanks="Thanks")
    shop(visitor, lambda request: failing_hook(request) and TemplateResponse(request, "thanks"))
    assert (visitor.submit().status_code, [*visitor.session()]) == (500, ["cart"])
    assert (visitor.submit().status_code, [*visitor.session()]) == (409, ["order"])
    let_pass(11)
    visitor.client.get("/cart?item=pen")
    assert (visitor.submit().status_code, visitor.session()["cart"], saved()) == (409, ["pen"], 1)


def test_a_second_view_of_the_request_does_not_bring_the_cart_back(visitor):
    shop(visitor)
    visitor.serve(
        lambda request: (
            idempotent(atomic=True)(checkout)(request) and idempotent(atomic=True)(add)(request)
        )
    )
    visitor.dropping_responses().submit()
    assert (is_replay(visitor.submit()), [*visitor.session()]) == (True, ["order"])


def basket_cookies(get_response):
    def middleware(request):
        response = get_response(request)
        if basket := getattr(request, "basket", None):
            response.set_cookie("basket", basket.pk, httponly=True)
        return response

    return middleware


@pytest.mark.parametrize("is_template", [False, True])
@pytest.mark.parametrize(("seconds", "is_given"), [(0, True), (11, False)])
def test_a_guests_second_click_gets_the_cookie_that_middleware_has_set(
    site, settings, is_template, seconds, is_given
):
    def view(request):
        request.basket = save()
        return TemplateResponse(request, "thanks", status=302) if is_template else redirect("/page")

    settings.MIDDLEWARE = [*MIDDLEWARE, f"{__name__}.basket_cookies"]
    use_templates(settings, thanks="Thanks")
    guest = Browser(site, is_guest=True)
    guest.serve(idempotent(atomic=True, field="once")(view))
    sent = {"once": "a" * 32}
    cookie = guest.dropping_responses().submit(**sent).cookies["basket"].output()
    let_pass(seconds)
    second = guest.submit(**sent)
    assert (is_replay(second), saved(), cookie in second.cookies.output()) == (True, 1, is_given)
