"""The storefront and the JavaScript client in Chromium, on the running platform."""

import pytest
from playwright.sync_api import expect

from inventory.models import Product
from operations.models import Attempt, Operation
from tests.lab.chromium import browser, new_context, picture
from tests.lab.waiting import wait_until
from tests.purchases.market import KIND, Market
from tests.sandbox.controls import SandboxControls

__all__ = ["browser"]

pytestmark = pytest.mark.release
PURCHASES = "**/api/v1/purchases"


@pytest.fixture(scope="module")
def window(browser):
    """Each test opens a tab in it. An empty one keeps it open in between."""
    with new_context(browser) as context:
        context.new_page()
        yield context


@pytest.fixture
def page(window, shared_stack):
    """The storefront. Whatever the test does there must end as one operation and one charge."""
    shared_stack.env |= {"STOREFRONT": "1", "SEKALI_RETRY_BACKOFF": "1,2,4,8,16,32"}
    shared_stack.start()
    sandbox = SandboxControls(shared_stack.sandbox_url)
    sandbox.reset()
    if not Product.objects.exists():
        Market.opened(sandbox, pieces=100)
    purchases = Operation.objects.filter(kind=KIND)
    before, errors = purchases.count(), []
    window.set_offline(False)
    with window.new_page() as page:
        # An order that a failed test has left there would be resumed.
        stored = {"origin": shared_stack.api_url, "storageTypes": "local_storage"}
        window.new_cdp_session(page).send("Storage.clearDataForOrigin", stored)
        page.on("pageerror", lambda error: errors.append(error.message))
        page.goto(f"{shared_stack.api_url}/shop/")
        yield page
    assert errors == []
    assert purchases.count() == before + 1
    assert [charge["status"] for charge in sandbox.charges()] == ["succeeded"]
    sandbox.close()


def shows(page, selector, text):
    expect(page.locator(selector)).to_contain_text(text)


def is_paid(page):
    shows(page, "#status", "Paid.")
    shows(page, "#charges", "1")
    return page.inner_text("#operations") == "1"


def test_a_double_click(page):
    page.dblclick("#buy")
    assert is_paid(page)
    assert page.evaluate("localStorage.length") == 0


def test_a_reload_in_the_middle_of_the_request(page):
    def deliver_without_a_response(route):
        route.fetch()
        page.evaluate("document.getElementById('status').textContent = 'delivered'")

    page.route(PURCHASES, deliver_without_a_response, times=1)
    page.click("#buy")
    shows(page, "#status", "delivered")
    page.reload()

    assert is_paid(page)
    shows(page, "#log", "replayed")


def test_going_offline(page):
    page.context.set_offline(True)
    page.click("#buy")
    shows(page, "#log", "2. POST")
    page.click("#buy")
    page.context.set_offline(False)
    assert is_paid(page)


def test_lost_responses_without_storage(page):
    page.add_init_script(
        "Object.defineProperty(window, 'localStorage', {get() { throw new Error('denied') }})"
    )
    page.reload()
    page.check("#lose")
    page.click("#buy")
    assert is_paid(page)
    shows(page, "#log", "4. POST")


def test_the_gateway_is_down_for_a_while(page):
    with page.expect_response(lambda response: response.request.method == "PUT"):
        page.check("#down")
    page.click("#buy")
    wait_until(Attempt.objects.filter(outcome="retry", dependency="payments").exists)
    assert page.inner_text("#charges") == "0"
    page.uncheck("#down")
    assert is_paid(page)


def test_a_reload_keeps_the_requests_and_the_faults(page):
    def sent():
        return int(page.inner_text("#requests"))

    page.check("#lose")
    with page.expect_response(lambda response: response.request.method == "PUT"):
        page.check("#down")
    page.click("#buy")
    shows(page, "#log", "3. POST")
    page.reload()

    assert sent() >= 3
    expect(page.locator("#lose")).to_be_checked()
    expect(page.locator("#down")).to_be_checked()
    page.uncheck("#lose")
    page.uncheck("#down")
    assert is_paid(page)

    before = sent()
    page.reload()
    assert is_paid(page)
    assert sent() == before
    assert not page.is_checked("#lose")


def test_3d_secure_across_a_reload(page):
    page.select_option("#card", label="Asks for 3-D Secure")
    page.click("#buy")
    shows(page, "#status", "Waiting for your bank")
    page.reload()
    shows(page, "#status", "Waiting for your bank")
    for name, width in (("light", 1200), ("dark", 375)):
        page.emulate_media(color_scheme=name)
        page.set_viewport_size({"width": width, "height": 800})
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        picture(page, f"storefront-{name}")

    page.click("#approve")
    assert is_paid(page)
