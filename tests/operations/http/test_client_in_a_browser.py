"""Chromium sends requests to ordinary ``@idempotent`` views through ``client.js``."""

from threading import Event

import pytest
from django.contrib.staticfiles.handlers import StaticFilesHandler
from django.http import HttpResponse, HttpResponseRedirect, JsonResponse
from django.test.testcases import LiveServerThread
from django.urls import path
from playwright.sync_api import expect

from operations.api import idempotent
from tests.lab.chromium import browser, new_context, picture
from tests.lab.idempotent_site import save, saved, site
from tests.lab.waiting import PATIENCE

__all__ = ["browser", "site"]

pytestmark = pytest.mark.release

PAGE = """<!DOCTYPE html>
<button onclick="shop.submit('order', 'order?for=é#now')">Buy</button> <output></output>
<script src="/static/operations/client.js"></script>
<script>
  function show(text) { document.querySelector("output").append(text + "; "); }
  var shop = Sekali.client({
    timeout: 600,
    onRetry: function (status) { show("retry " + status); },
    onEnd: function (body) { show(JSON.stringify(body)); },
    onError: function (problem) { show("error " + problem.status); }
  });
  shop.resume();
</script>"""


@pytest.fixture
def buy(site, browser):
    """Return a function that clicks on a page whose view saves a row and then calls ``respond``."""

    def buy(respond, **options):
        site.urlpatterns = [
            path("", lambda _: HttpResponse(PAGE)),
            path("login", lambda _: JsonResponse({"form": "login"})),
            path("order", idempotent(**{"atomic": True} | options)(lambda _: save() and respond())),
        ]
        page = context.new_page()
        page.goto(f"http://127.0.0.1:{server.port}/")
        page.click("button")
        return page

    server = LiveServerThread("127.0.0.1", StaticFilesHandler)
    server.start()
    assert server.is_ready.wait(PATIENCE)
    with new_context(browser) as context:
        yield buy
    server.terminate()


@pytest.mark.parametrize(
    ("respond", "shown"),
    [
        (lambda: JsonResponse({"id": 1}, status=201), '{"id":1};'),
        (lambda: JsonResponse({"id": 1, "state": "pending"}), '{"id":1,"state":"pending"};'),
        (lambda: HttpResponse(status=204), "{};"),
        (lambda: HttpResponse("Thanks"), "retry 200; {};"),
    ],
)
def test_a_success_ends_the_action(buy, respond, shown):
    page = buy(respond)
    expect(page.locator("output")).to_have_text(shown)
    assert (page.evaluate("localStorage.length"), saved()) == (0, 1)


def test_a_login_page_in_json_is_no_success(buy):
    page = buy(lambda: HttpResponseRedirect("/login"))
    expect(page.locator("output")).to_contain_text("retry 200; retry 200;")


def test_a_reload_and_a_click_during_the_request_run_the_view_once(buy):
    has_begun, may_end = Event(), Event()

    def respond():
        has_begun.set()
        may_end.wait(PATIENCE)
        return JsonResponse({"id": 1}, status=201)

    page = buy(respond)
    assert has_begun.wait(PATIENCE)
    page.reload()
    expect(page.locator("output")).to_contain_text("retry 409;")
    page.click("button")
    may_end.set()
    expect(page.locator("output")).to_contain_text('{"id":1};')
    picture(page, "client")
    assert saved() == 1


def test_a_click_after_an_unknown_outcome_does_not_run_the_view(buy):
    page = buy(lambda: HttpResponse(status=502), atomic=False)
    expect(page.locator("output")).to_have_text("retry 502; error 409;")
    page.click("button")
    expect(page.locator("output")).to_have_text("retry 502; error 409; error 409;")
    assert saved() == 1
