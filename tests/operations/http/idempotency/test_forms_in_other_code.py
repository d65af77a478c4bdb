"""A form's view inside a mixin's ``dispatch()``, or beside another view that gets its request."""

import pytest
from django import forms
from django.contrib.auth.backends import ModelBackend
from django.contrib.auth.mixins import LoginRequiredMixin
from django.contrib.auth.models import Group
from django.db import transaction
from django.http import Http404, HttpResponse
from django.shortcuts import redirect
from django.template.response import TemplateResponse
from django.views import View

from operations.api import idempotent
from operations.http.idempotency import second_click
from operations.models import StoredResponse
from operations.testing import resend_requests
from tests.lab.idempotent_site import is_replay, save, saved
from tests.operations.http.idempotency.browser import HTMX, NAVIGATION, add, use_templates

pytestmark = pytest.mark.slow


class WithSidebar(View):
    def dispatch(self, request, *args, **kwargs):
        response = super().dispatch(request, *args, **kwargs)
        response.context_data["sidebar"] = "News"
        return response

    def post(self, request):
        return TemplateResponse(request, "thanks", {"row": save().pk})


@pytest.fixture
def with_sidebar(browser, settings):
    use_templates(settings, thanks="{{ sidebar }} {{ row }}")
    browser.serve(idempotent(atomic=True)(type("Act", (WithSidebar,), {})).as_view())
    return browser


def test_the_user_is_not_loaded_before_a_mixin_has_chosen_her_tenant(browser, monkeypatch):
    tenants, get_user = [], ModelBackend.get_user

    class InTenant:
        def dispatch(self, request):
            tenants.append("acme")
            try:
                return super().dispatch(request)
            finally:
                tenants.clear()

    @idempotent(atomic=True)
    class Act(InTenant, LoginRequiredMixin, View):
        def post(self, request):
            return add(request)

    browser.serve(Act.as_view())
    monkeypatch.setattr(
        ModelBackend, "get_user", lambda *args: get_user(*args) if tenants else None
    )
    assert ([is_replay(browser.submit()) for _ in range(2)], saved()) == ([False, True], 1)


def test_a_session_that_a_new_password_has_ended_stays_empty(browser, caplog):
    session = browser.client.session
    session["address"] = "Her street"
    session.save()
    browser.serve(idempotent(atomic=True)(add))
    browser.site.user.set_password("another")
    browser.site.user.save()
    browser.dropping_responses().submit()
    assert (is_replay(browser.submit()), saved(), browser.session()) == (True, 1, {})
    assert "form_not_protected" not in caplog.text


def test_a_mixin_that_expects_a_template_does_not_break_the_repeat(with_sidebar):
    first, second = (with_sidebar.submit() for _ in range(2))
    assert (second.status_code, second.text, saved()) == (200, first.text, 1)
    assert first.text.startswith("News")


def test_a_decorator_that_reads_the_context_does_not_break_the_repeat(browser, settings):
    def outer(request):
        response = view(request)
        seen.append((response.context_data.get("form").errors, response.context_data.get("n", 7)))
        return response

    view = idempotent(atomic=True)(
        lambda r: save() and TemplateResponse(r, "thanks", {"form": forms.Form()})
    )
    seen = []
    use_templates(settings, thanks="Thanks")
    browser.serve(outer)
    assert ([browser.submit().text for _ in range(2)], saved()) == (["Thanks"] * 2, 1)
    assert [(bool(errors), n) for errors, n in seen] == [(False, 7)] * 2


def test_nor_the_page_of_a_click_that_could_not_wait(with_sidebar, monkeypatch):
    monkeypatch.setattr(second_click, "LONGEST_WAIT", 0)
    with_sidebar.submit()
    StoredResponse.objects.update(status=None, body=None, encrypted=None, ended_at=None)
    assert (with_sidebar.submit().status_code, saved()) == (202, 1)


def test_such_an_error_of_the_first_click_is_still_raised(browser):
    view = type("Act", (WithSidebar,), {"post": lambda _self, request: add(request)})
    browser.serve(idempotent(atomic=True)(view).as_view())
    assert (browser.submit().status_code, saved()) == (500, 0)


@pytest.mark.quick
@pytest.mark.parametrize("is_resent", [False, True])
def test_each_view_that_gets_one_request_runs_once(browser, is_resent):
    @idempotent(atomic=True)
    def box(request, name):
        return HttpResponse(f"[{name} {save().pk if name in request.POST else 'empty'}]")

    browser.serve(lambda request: HttpResponse(b"".join(box(request, n).content for n in "ab")))
    if is_resent:
        with resend_requests():
            pages = [browser.submit({}, b="Hello").text]
    else:
        pages = [browser.submit(b="Hello").text for _ in range(2)]
    (page,) = set(pages)
    assert (page.startswith("[a empty][b "), saved()) == (True, 1)


@idempotent(atomic=True, field="once")
def add_to_cart(request, place):
    save()
    response = redirect("/cart")
    if place == "session":
        request.session["items"] = request.session.get("items", 0) + 1
    elif place == "cookie":
        response.set_cookie("has_cart", "1")
    return response


@pytest.fixture
def no_waiting(monkeypatch):
    """Both clicks of these tests are in one thread, so a request could only wait for itself."""
    monkeypatch.setattr(second_click, "wait_for_first", lambda *_: pytest.fail("It has waited."))


@pytest.mark.usefixtures("no_waiting")
@pytest.mark.parametrize("place", ["session", "cookie", "database"])
def test_another_view_runs_after_a_redirect(browser, place):
    browser.serve(
        lambda request: add_to_cart(request, place) and idempotent(atomic=True)(add)(request)
    )
    first, second = browser.dropping_responses().submit(), browser.submit()
    assert (first.url.startswith("/rows/"), second.url, saved()) == (True, first.url, 2)
    assert browser.session() == ({"items": 1} if place == "session" else {})


def test_two_views_of_one_name_are_told_apart(browser):
    one, other = (
        idempotent(atomic=True)(lambda _, to=to: save() and redirect(to)) for to in ("/a", "/b")
    )
    browser.serve(lambda request: one(request) and other(request))
    assert ([browser.submit().url for _ in range(2)], saved()) == (["/b"] * 2, 2)


@pytest.mark.usefixtures("no_waiting")
def test_a_scripts_key_runs_only_the_first_view_as_a_key_in_a_header_does(browser):
    checkout = idempotent(atomic=True, field="once")(add)
    browser.serve(lambda request: add_to_cart(request, "session") and checkout(request))
    assert [browser.submit(HTMX, once="a").url for _ in range(2)] == ["/cart"] * 2
    assert (saved(), browser.session()) == (1, {"items": 1})


@pytest.mark.usefixtures("no_waiting")
@pytest.mark.parametrize(
    ("place", "headers", "key", "runs"),
    [
        ("session", NAVIGATION, {}, 3),
        ("cookie", NAVIGATION, {}, 3),
        ("database", NAVIGATION, {}, 3),
        ("database", NAVIGATION, {"once": "a"}, 3),
        ("session", HTMX, {"once": "a"}, 1),
    ],
)
def test_a_view_that_a_navigation_calls_for_each_item_runs_once_for_each(
    browser, settings, place, headers, key, runs
):
    settings.SESSION_SAVE_EVERY_REQUEST = True  # which keeps a row busy until its request ends
    browser.serve(lambda request: [add_to_cart(request, place) for _ in range(3)][-1])
    assert [browser.submit(headers, **key).url for _ in range(2)] == ["/cart"] * 2
    assert (saved(), browser.session()) == (runs, {"items": runs} if place == "session" else {})


@pytest.mark.parametrize("has_context", [True, False])
def test_the_context_of_a_repeat_has_only_the_views_names(browser, settings, has_context):
    @idempotent(atomic=True)
    def view(request):
        context = {"rows": Group.objects.all(), "object": None}
        return TemplateResponse(request, "thanks", context if has_context else None)

    def outer(request):
        response = view(request)
        context = response.context_data
        seen.append(context and {name: value is None for name, value in context.items()})
        if context is not None:
            assert context.get("total") is None
            context["total"] = context["rows"].count()
        return response

    seen = []
    use_templates(settings, thanks="Thanks")
    browser.serve(outer)
    assert [is_replay(browser.submit()) for _ in range(2)] == [False, True]
    assert seen == [{"rows": False, "object": True} if has_context else None] * 2


def only_once(error):
    """Return a function that raises from its second call on."""

    def check():
        if error and Group.objects.filter(name="unique").exists():
            raise error
        Group.objects.create(name="unique")

    return check


def around_post(before=lambda: None, after=lambda: None):
    @idempotent(atomic=True)
    class Act(View):
        def dispatch(self, request):
            before()
            response = super().dispatch(request)
            after()
            return response

        def post(self, request):
            return add(request)

    return Act.as_view()


@pytest.mark.parametrize("error", [ValueError, Http404, pytest.param(None, id="IntegrityError")])
def test_an_exception_after_a_repeats_handler_is_only_logged(browser, either_mode, caplog, error):
    browser.serve(around_post(after=only_once(error)))
    first, second = browser.submit(), browser.submit()
    assert (second.get("Location"), saved()) == (first.url, 1)
    (record,) = (each for each in caplog.records if each.msg == "form_dispatch_failed")
    assert record.view.endswith(".Act")


def test_an_access_check_before_the_handler_still_decides(browser):
    browser.serve(around_post(before=only_once(Http404)))
    assert [browser.submit().status_code for _ in range(2)] == [302, 404]


@pytest.mark.parametrize("error", [Http404, pytest.param(None, id="IntegrityError")])
def test_the_fixture_turns_a_repeats_exception_into_a_warning(browser, either_mode, error):
    browser.serve(around_post(before=only_once(error)))
    with resend_requests(), pytest.warns(RuntimeWarning, match="got 302, but its repeat raises"):
        assert (browser.submit({}).status_code, saved()) == (302, 1)


@pytest.mark.parametrize("is_class", [False, True])
@pytest.mark.parametrize("rollbacks", [[True, False, False], [True, False, True, False]])
def test_a_view_that_is_rolled_back_and_retried_counts_once(
    browser, either_mode, is_class, rollbacks
):
    act = type("Act", (View,), {"post": lambda _self, request: add(request)})
    view, rollbacks = (
        idempotent(atomic=True)(act).as_view() if is_class else idempotent(atomic=True)(add),
        iter(rollbacks),
    )

    def retrying(request):
        while True:
            with transaction.atomic():
                response = view(request)
                if not next(rollbacks):
                    return response
                transaction.set_rollback(True)

    browser.serve(retrying)
    assert (browser.submit().url == browser.submit().url, saved()) == (True, 1)


@pytest.mark.quick
def test_a_view_that_is_retried_after_a_5xx_counts_once(browser):
    statuses = iter([503, 200, 200])
    view = idempotent(atomic=True)(lambda _: save() and HttpResponse(status=next(statuses)))
    browser.serve(lambda r: first if (first := view(r)).status_code < 500 else view(r))
    assert ([browser.submit().status_code for _ in range(2)], saved()) == ([200, 200], 1)


def test_a_view_with_other_arguments_is_no_retry(browser):
    view, rollbacks = (
        idempotent(atomic=True)(lambda _, to: save() and redirect(to)),
        iter([True, False]),
    )

    def both(request):
        with transaction.atomic():
            view(request, "/a")
            transaction.set_rollback(next(rollbacks))
        return view(request, "/b")

    browser.serve(both)
    assert [is_replay(browser.submit()) for _ in range(2)] == [False, True]
