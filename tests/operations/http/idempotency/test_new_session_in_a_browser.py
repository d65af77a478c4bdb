"""In Chromium, a guest double-clicks a checkout that logs her in."""

import threading

import pytest
from django.contrib.auth import login
from django.core.handlers.wsgi import WSGIHandler
from django.core.servers.basehttp import ThreadedWSGIServer, WSGIRequestHandler
from django.shortcuts import redirect, render
from django.urls import path
from playwright.sync_api import expect

from operations.api import idempotent
from tests.lab.chromium import browser, new_context, picture
from tests.lab.idempotent_site import save, saved
from tests.lab.waiting import PATIENCE, wait_until
from tests.operations.http.idempotency.browser import MIDDLEWARE, use_templates
from tests.operations.http.idempotency.clicks import waiting_clicks

__all__ = ["browser"]

pytestmark = pytest.mark.release

FORM = '<form method="post" action="/buy">{% csrf_token %}<button>Buy</button></form>'
THANKS = "<h1>Thank you, {{ request.user }}</h1>" + FORM


@pytest.fixture
def url(site, settings):
    settings.MIDDLEWARE = MIDDLEWARE
    use_templates(settings, form=FORM, thanks=THANKS)
    with ThreadedWSGIServer(("127.0.0.1", 0), WSGIRequestHandler) as server:
        server.set_app(WSGIHandler())
        (thread := threading.Thread(target=server.serve_forever)).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


@pytest.mark.parametrize("is_protected", [True, False], ids=["protected", "control"])
def test_she_orders_once_and_is_logged_in(browser, site, url, is_protected):
    running, may_end = [], threading.Event()

    def buy(request):
        running.append(request)
        assert may_end.wait(PATIENCE)
        login(request, site.user, "django.contrib.auth.backends.ModelBackend")
        return save() and redirect("/thanks")

    site.urlpatterns = [
        path("buy", idempotent(atomic=True)(buy) if is_protected else buy),
        path("", render, {"template_name": "form"}),
        path("thanks", render, {"template_name": "thanks"}),
    ]
    with new_context(browser) as context:
        page = context.new_page()
        page.goto(url)
        page.get_by_role("button").hover()
        for clicks in (1, 2):
            page.mouse.down()
            page.mouse.up()
            wait_until(lambda clicks=clicks: len(running) + waiting_clicks() == clicks)
        may_end.set()
        expect(page.get_by_role("heading")).to_have_text("Thank you, buyer")
        picture(page, "guest-after-double-click")
        orders = 1 if is_protected else 2
        wait_until(lambda: saved() == orders)
        # Her next form passes the CSRF check, although the login has changed the secret.
        page.get_by_role("button").click()
        wait_until(lambda: saved() == orders + 1)
