"""A form that ends with a page counts once for ten seconds, and stores that page encrypted."""

import asyncio
import base64
import json
import re
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from io import StringIO
from urllib.parse import urlencode

import django
import pytest
from django.contrib import messages
from django.core.handlers.asgi import ASGIHandler
from django.core.management import call_command
from django.db import connection
from django.db.models import F
from django.http import HttpResponse
from django.middleware.csrf import rotate_token
from django.shortcuts import redirect, render
from django.template.response import TemplateResponse
from django.utils import translation
from django.utils.deprecation import MiddlewareMixin
from django.views.decorators.clickjacking import xframe_options_exempt

from operations.api import idempotent
from operations.models import Requests, StoredResponse
from operations.store.housekeeping.prune import prune
from operations.testing import resend_requests
from tests.lab.idempotent_site import closing, is_replay, save, saved
from tests.lab.waiting import PATIENCE
from tests.operations.http.idempotency.browser import (
    MIDDLEWARE,
    Browser,
    hidden_fields,
    use_templates,
)
from tests.operations.http.idempotency.clicks import let_pass

pytestmark = pytest.mark.slow

MENU = f"{__name__}.Menu"


class Menu(MiddlewareMixin):
    def process_request(self, _request):
        translation.activate("id")

    def process_template_response(self, _request, response):
        response.context_data["menu"] = "Home"
        return response

    def process_response(self, _request, response):
        translation.deactivate()
        return response


def synchronous(get_response):
    return lambda request: get_response(request)  # noqa: PLW0108


@pytest.fixture(autouse=True)
def templates(settings):
    use_templates(
        settings,
        thanks="{% load i18n %}{% get_current_language as language %}"
        "{{ menu }} {{ title }} {{ row }} {{ language }}",
        form='{% csrf_token %}<input type="hidden" name="once" value="{{ request.POST.once }}">',
        shown="{% for message in messages %}{{ message }}{% endfor %}",
        script='<script nonce="{{ csp_nonce }}{{ request.csp_nonce }}">done()</script>',
        broken="{% url 'nowhere' %}",
    )


def thanks(_request):
    return HttpResponse(f"Row {save().pk}", status=201, headers={"X-Own": "1"})


def lazy_thanks(request):
    return TemplateResponse(request, "thanks", {"row": save().pk})


@pytest.mark.quick
@pytest.mark.parametrize("options", [{}, {"field": "once"}, {"atomic": False}], ids=str)
def test_a_page_is_repeated_for_ten_seconds(browser, options):
    browser.serve(idempotent(**{"atomic": True} | options)(thanks))
    first, second = browser.submit(once="a"), browser.submit(once="a")
    assert (second.status_code, second.text, second["X-Own"], saved()) == (201, first.text, "1", 1)
    let_pass(11)
    assert ([is_replay(browser.submit(once="a")) for _ in range(2)], saved()) == ([False, True], 2)


@pytest.mark.parametrize("options", [{}, {"field": "once"}], ids=str)
def test_the_form_on_that_page_can_be_sent_at_once_and_unchanged(browser, options):
    browser.serve(
        idempotent(**{"atomic": True} | options)(lambda request: save() and render(request, "form"))
    )
    page = [browser.submit(once="a") for _ in range(2)][-1]
    assert ([is_replay(browser.submit(**hidden_fields(page))) for _ in range(2)], saved()) == (
        [False, True],
        2,
    )


def test_middleware_and_outer_code_change_a_template_response_for_both_clicks(
    browser, settings, either_mode
):
    def outer(request):
        response = idempotent(atomic=True)(lazy_thanks)(request)
        response.context_data["title"] = response.template_name.title()
        if is_replay(response):
            response.context_data["row"].fields["name"].label += " (optional)"
        return response

    settings.MIDDLEWARE = [*MIDDLEWARE, MENU]
    browser.client.handler.load_middleware()
    browser.serve(outer)
    first, second = browser.dropping_responses().submit(), browser.submit()
    assert re.fullmatch(r"Home Thanks \d+ id", first.text)
    assert (second.text, is_replay(second), saved()) == (first.text, True, 1)
    assert StoredResponse.objects.get().ended_at


def test_a_template_response_that_becomes_a_4xx_can_be_sent_again(browser):
    def outer(request):
        response = idempotent(atomic=True)(lazy_thanks)(request)
        response.status_code = 422
        return response

    browser.serve(outer)
    assert ([browser.submit().status_code for _ in range(2)], saved()) == ([422] * 2, 2)


def test_a_page_that_cannot_be_rendered_still_counts_once(browser):
    browser.serve(
        idempotent(atomic=True)(lambda request: save() and TemplateResponse(request, "broken"))
    )
    assert browser.submit().status_code == 500
    assert ("cannot be shown" in browser.submit().text, saved()) == (True, 1)
    let_pass(11)
    assert (browser.submit().status_code, saved()) == (500, 2)


async def hang_up(browser, has_begun, may_end):
    """Send the form to Django's ASGI handler, and hang up while its view runs."""
    cookies = "; ".join(f"{name}={each.value}" for name, each in browser.client.cookies.items())
    headers = {"cookie": cookies, "sec-fetch-mode": "navigate", "host": "testserver"}
    headers["content-type"] = "application/x-www-form-urlencoded"
    scope = {"type": "http", "method": "POST", "path": "/act"}
    scope["headers"] = [(name.encode(), value.encode()) for name, value in headers.items()]
    events = [{"type": "http.request", "body": form_of(browser).encode()}]

    async def receive():
        if events:
            return events.pop()
        await asyncio.to_thread(has_begun.wait, PATIENCE)
        asyncio.get_running_loop().call_later(0.2, may_end.set)
        return {"type": "http.disconnect"}

    async def send(_event):
        pass

    await ASGIHandler()(scope, receive, send)


def form_of(browser):
    return urlencode({"csrfmiddlewaretoken": browser.token})


@pytest.mark.parametrize("outer", [[], [f"{__name__}.synchronous"]], ids=["async", "sync"])
@pytest.mark.parametrize("respond", [render, TemplateResponse])
def test_under_asgi_nothing_renders_the_template_of_a_dropped_click(
    browser, settings, monkeypatch, outer, respond
):
    has_begun, may_end = threading.Event(), threading.Event()

    def view(request):
        has_begun.set()
        assert may_end.wait(PATIENCE)
        request.session["done"] = True
        return save() and respond(request, "thanks", {"row": lambda: rendered.append(1) or "Row"})

    rendered, is_lost = [], respond is TemplateResponse
    monkeypatch.setitem(connection.settings_dict, "CONN_MAX_AGE", 0)  # as ASGI needs it
    settings.MIDDLEWARE = [*outer, *MIDDLEWARE, MENU]
    browser.serve(lambda request: [idempotent(atomic=True)(view)(request) for _ in range(2)][-1])
    with ThreadPoolExecutor(1) as pool:
        pool.submit(closing, lambda: asyncio.run(hang_up(browser, has_begun, may_end))).result()
    assert [row.busy_until for row in StoredResponse.objects.all()] == [None] * 2
    type, headers = "application/x-www-form-urlencoded", {"Sec-Fetch-Mode": "navigate"}
    second = browser.client.post("/act", form_of(browser), type, headers=headers)
    assert ("cannot be shown" if is_lost else "Row") in second.text
    # The notice must not promise that the form has gone through.
    notice = "The result of your form cannot be shown", "Check whether it has gone through."
    assert [text in second.text for text in notice] == [is_lost] * 2
    assert (bool(rendered), saved(), browser.session()) == (not is_lost, 2, {"done": True})
    let_pass(11)
    browser.client.post("/act", form_of(browser), type, headers=headers)
    assert saved() == (2 if is_lost else 4)


def test_the_next_page_shows_no_message_that_the_repeated_page_has_shown(browser):
    def view(request):
        messages.info(request, "New")
        if "earlier" in request.POST:
            return redirect("/page")
        response = render(request, "shown")
        messages.info(request, "Later")
        messages.info(request, "Later")
        return response

    browser.serve(idempotent(atomic=True)(view))
    browser.submit(earlier=1)
    browser.dropping_responses().submit()
    assert (browser.submit().text, browser.load()) == ("NewNew", [["Later", "info"]] * 2)


def test_the_tokens_of_a_repeated_page_fit_a_renewed_csrf_secret(browser):
    browser.serve(
        idempotent(atomic=True)(lambda request: rotate_token(request) or render(request, "form"))
    )
    browser.dropping_responses().submit()
    assert browser.submit(**hidden_fields(browser.submit())).status_code == 200


def with_policy(settings):
    """Use Django's own middleware where it exists, as in the tests of the newest versions."""
    if django.VERSION >= (6,):
        from django.utils.csp import CSP
        from django.views.decorators.csp import csp_override

        settings.TEMPLATES[0]["OPTIONS"]["context_processors"].append(
            "django.template.context_processors.csp"
        )
        return "django.middleware.csp.ContentSecurityPolicyMiddleware", csp_override(
            {"script-src": [CSP.NONCE]}
        )
    from csp.constants import NONCE
    from csp.decorators import csp_update

    settings.CONTENT_SECURITY_POLICY = {"DIRECTIVES": {"script-src": ["'self'"]}}
    return "csp.middleware.CSPMiddleware", csp_update({"script-src": [NONCE]})


@pytest.mark.parametrize("respond", [render, TemplateResponse])
def test_the_policy_of_a_repeat_allows_its_script_and_its_frame(browser, settings, respond):
    middleware, policy = with_policy(settings)
    frames = "django.middleware.clickjacking.XFrameOptionsMiddleware"
    settings.MIDDLEWARE = [*MIDDLEWARE, middleware, frames]
    browser.client.handler.load_middleware()
    view = xframe_options_exempt(policy(lambda request: respond(request, "script")))
    browser.serve(idempotent(atomic=True)(view))
    first, second = browser.submit(), browser.submit()
    nonce = re.search('nonce="(.+)"', second.text)[1]
    assert (is_replay(second), "X-Frame-Options" in second) == (True, False)
    assert f"'nonce-{nonce}'" in second["Content-Security-Policy"]
    assert second["Content-Security-Policy"] == first["Content-Security-Policy"]


SECRET = "Zk3vQp8LmX2wT7hBn4Rc"


def showing_secret(request):
    save()
    messages.warning(request, SECRET)
    request.session["secret"] = SECRET
    response = redirect(f"/{SECRET}") if "redirect" in request.POST else HttpResponse(SECRET)
    response.set_cookie("secret", SECRET)
    return response


@pytest.mark.parametrize("fields", [{}, {"redirect": 1}], ids=["page", "redirect"])
@pytest.mark.parametrize("headers", [{"Sec-Fetch-Mode": "navigate"}, {"HX-Request": "true"}])
def test_a_backup_shows_nothing_of_the_result(browser, fields, headers):
    browser.serve(idempotent(atomic=True, field="once")(showing_secret))
    browser.dropping_responses().submit(headers, once="a", **fields)
    second = browser.submit(headers, once="a", **fields)
    assert (is_replay(second), SECRET in second.get("Location", second.text)) == (True, True)
    with connection.cursor() as cursor:
        (row,) = cursor.execute("SELECT t::text FROM operations_storedresponse t").fetchone()
    shifted = (base64.b64encode(b"x" * n + SECRET.encode()).decode()[4:-4] for n in range(3))
    for spelling in (SECRET, *shifted):
        assert spelling not in row
        assert spelling.encode().hex() not in row
    assert StoredResponse.objects.get().messages[0]["level"] == messages.WARNING


@pytest.mark.parametrize("has_fallback", [True, False])
def test_a_repeat_that_cannot_decrypt_its_row_does_not_run(browser, settings, has_fallback):
    guest = Browser(browser.site, is_guest=True)  # a new secret would end a user's session
    guest.serve(idempotent(atomic=True)(thanks))
    guest.submit()
    old, settings.SECRET_KEY = settings.SECRET_KEY, "new"
    settings.SECRET_KEY_FALLBACKS = [old] * has_fallback
    text = guest.submit().text
    assert (text.startswith("Row "), "cannot be shown" in text) == (
        has_fallback,
        not has_fallback,
    )
    assert saved() == 1


def test_pruning_deletes_a_pages_content_and_keeps_its_row(browser):
    browser.serve(idempotent(atomic=True)(showing_secret))
    browser.submit()
    browser.submit(redirect=1)
    rows = StoredResponse.objects.order_by("created_at")
    assert rows[0].content_expires_at - rows[0].created_at < timedelta(minutes=90)
    prune()
    assert [bool(row.encrypted) for row in rows.all()] == [True, True]
    rows.update(content_expires_at=F("content_expires_at") - timedelta(minutes=90))
    prune()
    assert [bool(row.encrypted) for row in rows.all()] == [False, True]
    let_pass(5400)
    assert not is_replay(browser.submit())


def test_requests_calls_a_page_a_page(browser):
    browser.serve(idempotent(atomic=True)(thanks))
    browser.submit()
    call_command("sekali", "requests", "find", "/act", "--json", stdout=(output := StringIO()))
    assert [each["state"] for each in json.loads(output.getvalue())] == ["page"]
    assert Requests.objects.get().has_response


@pytest.mark.parametrize(("text", "is_erased"), [(SECRET, True), ("csrf_secrets", False)])
def test_erasing_by_text_searches_the_page_and_not_its_format(browser, text, is_erased):
    browser.serve(idempotent(atomic=True)(showing_secret))
    browser.submit()
    call_command("erase_user", "--text", text, "--reason", "Asked", stdout=StringIO())
    assert (is_replay(browser.submit()), saved()) == (not is_erased, 1)


def test_the_fixture_resends_a_template_response_once_it_is_rendered(browser, client):
    browser.serve(idempotent(atomic=True)(lazy_thanks))
    with resend_requests() as resent:
        assert client.post("/act").context["row"]
    assert (resent, saved(), StoredResponse.objects.get().repeats) == (["POST /act"], 1, 1)


IMPORTS = """
import sys, django
from django.conf import settings
settings.configure(
    SECRET_KEY="a", INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes",
    "operations", "locks"], DATABASES={"default": {"ENGINE": "django.db.backends.postgresql"}},
    TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates"}],
)
django.setup()
from django.core import checks
from django.template import engines
from operations.api import idempotent
checks.run_checks()
engines["django"].from_string("{% load sekali %}{% idempotency_key %}").render()
print("cryptography.hazmat" in sys.modules)  # redis-py imports the empty top package
"""


def test_the_decorator_the_tag_and_the_checks_do_not_import_it():
    command = [sys.executable, "-c", IMPORTS]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout == "False\n"
