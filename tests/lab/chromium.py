"""The system's Chromium for the tests of one file, which imports the fixture ``browser``."""

import os
import shutil
from collections.abc import Iterator

import pytest
from django.db import connections
from playwright.sync_api import Browser, BrowserContext, Page, expect, sync_playwright

from tests.lab.waiting import PATIENCE

expect.set_options(timeout=PATIENCE * 1000)


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    program = shutil.which("chromium")
    if not program:
        pytest.skip("no Chromium here: make system-tools")
    with pytest.MonkeyPatch.context() as patch, sync_playwright() as playwright:
        # Playwright runs an event loop in this thread, where Django would refuse its statements.
        patch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "1")
        # Without a graphics card, Chromium would emulate one for each frame.
        options = ["--no-sandbox", "--disable-gpu", "--disable-software-rasterizer"]
        with playwright.chromium.launch(executable_path=program, args=options) as browser:
            yield browser
        # Django's connections inside the loop are others than outside of it.
        connections.close_all()


def new_context(browser: Browser) -> BrowserContext:
    """A window with cookies and storage of its own. It costs over a second of CPU time."""
    context = browser.new_context(viewport={"width": 1280, "height": 800})
    context.set_default_timeout(PATIENCE * 1000)
    return context


def picture(page: Page, name: str, *, full_page: bool = True) -> None:
    """Save a screenshot, if the variable ``SCREENSHOTS`` names a directory for it."""
    if directory := os.environ.get("SCREENSHOTS"):
        page.screenshot(path=f"{directory}/{name}.png", full_page=full_page, animations="disabled")
