"""Logs in to a stack's admin in Chromium, and watches its pages for faults."""

from collections.abc import Iterator

import pytest
from django.contrib.auth.models import Group, User
from playwright.sync_api import Browser, ConsoleMessage, Page, Request

from tests.lab.chromium import new_context
from tests.lab.processes import Stack

#: What can be moved sideways, since it is too wide.
HIDDEN_AT_THE_SIDE = """
[document.documentElement, ...document.querySelectorAll("#content :not(input, textarea)")]
    .filter((one) => one.clientWidth > 1 && one.scrollWidth > one.clientWidth)
    .filter((one) => getComputedStyle(one).overflowX !== "visible")
    .map((one) => `${one.tagName} ${one.className}: ${one.scrollWidth}`)
"""


@pytest.fixture
def page(browser: Browser, stack: Stack) -> Iterator[Page]:
    """It is closed before the platform ends."""
    with new_context(browser) as context:
        yield context.new_page()


def log_in(page: Page, stack: Stack) -> None:
    """As a new member of the group "operator", which the migration has made."""
    user = User.objects.create_user("ada", password="first-program", is_staff=True)
    user.groups.add(Group.objects.get(name="operator"))
    page.goto(f"{stack.api_url}/admin/")
    send_password(page)
    page.get_by_role("link", name="Overview", exact=True).click()


def watch(page: Page, stack: Stack) -> list[str]:
    """A list that will contain what the content policy stops, and each request to another host."""
    found: list[str] = []

    def hear(said: ConsoleMessage) -> None:
        if "Policy" in said.text:
            found.append(said.text)

    def see(sent: Request) -> None:
        if not sent.url.startswith(stack.api_url):
            found.append(f"a request to {sent.url}")

    page.on("console", hear)
    page.on("request", see)
    return found


def send_password(page: Page) -> None:
    page.get_by_label("Username").fill("ada")
    page.get_by_label("Password").fill("first-program")
    page.get_by_role("button", name="Log in").click()
