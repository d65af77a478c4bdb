"""The pages under a project's own admin theme, in Chromium."""

import copy
from contextlib import contextmanager

import pytest
from django.contrib.auth.models import Group, User
from django.contrib.staticfiles.handlers import StaticFilesHandler
from django.test.testcases import LiveServerThread
from playwright.sync_api import expect

from locks import Lease
from operations.models import DeadLetter, Operation, ReplayRun
from tests.lab.admin_in_browser import HIDDEN_AT_THE_SIDE, send_password
from tests.lab.chromium import browser, new_context
from tests.lab.durable.applications import _own_applications, durable_app
from tests.lab.durable.canvas_app import Tasks
from tests.lab.waiting import PATIENCE
from tests.operations.admin.call_pages import ADMIN
from tests.operations.operators.dead_letters.dead import advance, dead_letter

__all__ = ["_own_applications", "browser", "durable_app"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks", "own_kinds")]

SHOPS_POLICY = "config.middleware.ContentPolicyMiddleware"
CONSOLES_POLICY = "operations.http.content_policy.ContentPolicyMiddleware"
LINE = "text-decoration-line"
#: Like Unfold, it strips the browser's styles, and needs eval() to hide a dialog.
THEME = """
{% extends "admin/base.html" %}
{% block stylesheet %}data:text/css,@layer base{*{padding:0}}{% endblock %}
{% block footer %}
<dialog open id="theme-dialog">Search</dialog>
<script>eval("document.getElementById('theme-dialog').close()")</script>
{% endblock %}
"""


@pytest.fixture
def visit(browser, settings, tmp_path):
    """Serves the themed admin with this middleware, and gives a page of a logged-in operator."""
    (tmp_path / "admin").mkdir()
    (tmp_path / "admin/base_site.html").write_text(THEME)
    settings.TEMPLATES = [copy.deepcopy(settings.TEMPLATES[0]) | {"DIRS": [tmp_path]}]
    settings.ALLOWED_HOSTS = ["127.0.0.1"]
    user = User.objects.create_user("ada", password="first-program", is_staff=True)
    user.groups.add(Group.objects.get(name="operator"))

    @contextmanager
    def serving(*middleware):
        others = [name for name in settings.MIDDLEWARE if name != SHOPS_POLICY]
        settings.MIDDLEWARE = [*middleware, *others]
        server = LiveServerThread("127.0.0.1", StaticFilesHandler)
        server.start()
        assert server.is_ready.wait(PATIENCE)
        try:
            with new_context(browser) as context:
                page, site = context.new_page(), f"http://127.0.0.1:{server.port}"
                page.goto(f"{site}/admin/login/?next={ADMIN}/overview/")
                send_password(page)
                page.wait_for_url(f"{site}{ADMIN}/overview/")
                yield page, site
        finally:
            server.terminate()

    return serving


def test_a_themes_script_runs_and_an_operator_replays(visit):
    letter = dead_letter()
    with visit() as (page, site):
        for address in "overview/", "operation/", "deadletter/", f"deadletter/{letter.pk}/change/":
            page.goto(f"{site}{ADMIN}/{address}")
            expect(page.locator("#theme-dialog")).to_have_js_property("open", False)
        page.get_by_role("link", name="Replay…", exact=True).click()
        page.get_by_label("Reason").fill("Mended")
        page.get_by_role("button", name="Replay dead letter").click()
        expect(page.get_by_text("you can still undo it")).to_be_visible()
        advance(ReplayRun.objects.get(), 3)
        expect(page.get_by_text("The dead letter was replayed")).to_be_visible()
    assert DeadLetter.objects.get().state == "replayed"


def test_the_consoles_policy_stops_an_inline_script(visit):
    with visit(CONSOLES_POLICY) as (page, _):
        page.wait_for_load_state()
        expect(page.locator("#theme-dialog")).to_have_js_property("open", True)


def test_leases_are_readable_on_a_desktop_and_a_telephone(visit):
    User.objects.update(is_superuser=True)
    with visit() as (page, site), Lease("warehouse:" + "7" * 40, ttl=600):
        page.goto(f"{site}/admin/locks/leaserow/")
        expect(page.locator(".leases td").first).to_have_css("padding-left", "8px")
        assert page.evaluate(HIDDEN_AT_THE_SIDE) == []
        page.set_viewport_size({"width": 390, "height": 720})
        button = page.get_by_role("button", name="Release").bounding_box()
        assert button["x"] + button["width"] <= 390


def test_only_links_in_text_are_underlined(visit, durable_app, tmp_path):
    """With Django's own styles, which underline every link."""
    (tmp_path / "admin/base_site.html").unlink()
    tasks = Tasks(durable_app)
    (tasks.part.s("a") | tasks.body.s()).delay()
    with visit() as (page, site):
        page.goto(f"{site}{ADMIN}/operation/{Operation.objects.get().pk}/change/")
        expect(page.locator(".canvas-links a").first).to_have_css(LINE, "underline")
        expect(page.locator(".canvas-picture a").first).to_have_css(LINE, "none")
        page.goto(f"{site}{ADMIN}/operation/?kind=celery:shop.part")
        expect(page.locator("a.chip")).to_have_css(LINE, "none")


def test_only_the_overviews_button_is_pushed_to_the_right(visit, durable_app):
    """The buttons in the heading of a canvas need their margins to stay apart."""
    tasks = Tasks(durable_app)
    (tasks.part.s("a") | tasks.body.s()).delay()
    with visit() as (page, site):
        expect(page.get_by_role("link", name="Pause or resume")).to_have_css("margin-right", "0px")
        page.goto(f"{site}{ADMIN}/operation/{Operation.objects.get().pk}/change/")
        button = page.get_by_role("link", name="Cancel what remains")
        expect(button).to_have_css("margin", "3px 6px 3px 0px")
