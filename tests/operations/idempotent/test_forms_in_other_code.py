"""A form's view inside a mixin's ``dispatch()``, or beside another view that gets its request."""

import pytest
from django.contrib.auth.backends import ModelBackend
from django.contrib.auth.mixins import LoginRequiredMixin
from django.http import HttpResponse
from django.template.response import TemplateResponse
from django.views import View

from operations.api import idempotent
from operations.idempotency import second_click
from operations.models import StoredResponse
from operations.testing import resend_requests
from tests.operations.idempotent.browser import add, use_templates
from tests.operations.idempotent.site import is_replay, save, saved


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
    browser.serve(idempotent(type("Act", (WithSidebar,), {})).as_view())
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

    @idempotent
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
    browser.serve(idempotent(add))
    browser.site.user.set_password("another")
    browser.site.user.save()
    browser.dropping_responses().submit()
    assert (is_replay(browser.submit()), saved(), browser.session()) == (True, 1, {})
    assert "form_not_protected" not in caplog.text


def test_a_mixin_that_expects_a_template_does_not_break_the_repeat(with_sidebar):
    first, second = (with_sidebar.submit() for _ in range(2))
    assert (second.status_code, second.text, saved()) == (200, first.text, 1)
    assert first.text.startswith("News")


def test_nor_the_page_of_a_click_that_could_not_wait(with_sidebar, monkeypatch):
    monkeypatch.setattr(second_click, "LONGEST_WAIT", 0)
    with_sidebar.submit()
    StoredResponse.objects.update(status=None, body=None, encrypted=None, ended_at=None)
    assert (with_sidebar.submit().status_code, saved()) == (202, 1)


def test_such_an_error_of_the_first_click_is_still_raised(browser):
    view = type("Act", (WithSidebar,), {"post": lambda _self, request: add(request)})
    browser.serve(idempotent(view).as_view())
    assert (browser.submit().status_code, saved()) == (500, 0)


@pytest.mark.parametrize("is_resent", [False, True])
def test_each_view_that_gets_one_request_runs_once(browser, is_resent):
    @idempotent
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
