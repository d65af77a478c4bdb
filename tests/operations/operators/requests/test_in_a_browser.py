"""A new operator decides on unknown outcomes in Chromium.

Screenshots go into the directory ``SCREENSHOTS``, if that variable is set.
"""

import uuid

import pytest
from django.contrib.auth.models import User
from django.utils import timezone
from playwright.sync_api import expect

from operations.models import Requests
from tests.lab.accepting import accept
from tests.lab.admin_in_browser import HIDDEN_AT_THE_SIDE, log_in, page, watch
from tests.lab.chromium import browser, picture
from tests.operations.operators.requests.rows import failed, stored

__all__ = ["browser", "page"]

pytestmark = [pytest.mark.release, pytest.mark.usefixtures("own_kinds")]


def look(page, name):
    """Nothing may be hidden at the side, on a desktop or on a phone."""
    page.wait_for_load_state()  # a deferred script turns the rows into cards
    for width in (390, 1280):
        page.set_viewport_size({"width": width, "height": 800})
        picture(page, f"{name}-{width}")
        assert page.evaluate(HIDDEN_AT_THE_SIDE) == [], (name, width)


def test_an_operator_finds_a_request_and_frees_a_key(page, stack):
    stack.start(workers=0, sandbox=False)
    marie = {"owner": str(User.objects.create(username="marie").pk), "scope": "acme"}
    calls = [accept(publish=False) for _ in range(6)]
    repeats = {"repeats": 1, "repeated_at": timezone.now()}
    stored(str(uuid.uuid4()), path="/orders/7/pay", calls=calls[:5], **marie, **repeats)
    stored("form-" + "f" * 32, path="/invitations/[hidden]/accept", is_form=True, minutes=1)
    stored("k" * 255, path="/" + "long" * 100, caller="shop.Device 7", minutes=2)
    stored("earlier", method=None, path=None, minutes=300)
    failed("running", path="/withdrawals", status=None, minutes=3)
    failed("w-1", path="/withdrawals", calls=[calls[5], uuid.uuid4()], minutes=5, **marie)
    refused = watch(page, stack)
    log_in(page, stack)
    picture(page, "overview")
    page.get_by_role("link", name="Requests", exact=True).click()
    look(page, "requests")
    page.get_by_label("Find a call").fill("marie")
    page.keyboard.press("Enter")
    expect(page.get_by_text("sent 2 times")).to_be_visible()
    look(page, "search")
    page.get_by_role("link", name="POST /orders/7/pay").click()
    look(page, "request")
    page.get_by_role("link", name="scripted.local").first.click()
    expect(page.get_by_role("link", name="POST /orders/7/pay")).to_be_visible()
    picture(page, "call")
    page.get_by_role("link", name="Overview", exact=True).click()
    page.get_by_role("link", name="1 request has an unknown outcome").click()
    page.get_by_role("link", name="POST /withdrawals").click()
    look(page, "unknown")
    page.get_by_role("link", name="Free the key").click()
    page.get_by_label("Reason").fill("The bank has no such payment")
    page.get_by_role("button", name="Free the key").click()
    expect(page.get_by_text("The key is free.")).to_be_visible()
    page.get_by_role("link", name="Reset").click()
    page.get_by_role("link", name="POST /withdrawals").click()
    page.get_by_role("link", name="Mark as checked").click()
    page.get_by_label("Reason").fill("The bank has it")
    page.get_by_label("Do it anyway").check()
    look(page, "decision")
    page.get_by_role("button", name="Mark as checked").click()
    expect(page.get_by_text("The bank has it")).to_be_visible()
    look(page, "checked")
    assert (Requests.objects.get(path="/withdrawals").state, refused) == ("checked", [])
