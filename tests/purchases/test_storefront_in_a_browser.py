"""The storefront and the JavaScript client in Chromium, on the running platform."""

from collections import Counter
from urllib.parse import urlsplit

import pytest
from django.db.models import F
from playwright.sync_api import expect

from inventory.currencies import format_amount
from inventory.models import Product
from operations.models import Attempt, Operation
from operations.store.controls import kind_controls
from purchases.models import Purchase
from purchases.operations import purchase
from tests.lab.accepting import operator
from tests.lab.chromium import browser, new_context, picture
from tests.lab.waiting import wait_until
from tests.purchases.market import KIND, SKU, Market
from tests.sandbox.controls import SandboxControls

__all__ = ["browser"]

pytestmark = pytest.mark.release
PURCHASES = "**/api/v1/purchases"
PHONE = {"width": 390, "height": 720}


@pytest.fixture(scope="module")
def window(browser):
    """Each test opens a tab in it. An empty one keeps it open in between."""
    with new_context(browser) as context:
        context.new_page()
        yield context


@pytest.fixture
def earlier():
    """The statuses of the charges before the one that succeeds."""
    return []


@pytest.fixture
def refusals():
    """A test adds an item for each of its purchases that ends before it has a charge."""
    return []


@pytest.fixture
def page(window, shared_stack, earlier, refusals):
    """The storefront. Apart from those above, a test must end with one operation and charge."""
    shared_stack.env |= {"STOREFRONT": "1", "SEKALI_RETRY_BACKOFF": "1,2,4,8,16,32"}
    shared_stack.start()
    sandbox = SandboxControls(shared_stack.sandbox_url)
    sandbox.reset()
    if not Product.objects.exists():
        Market.opened(sandbox, pieces=100)
        for sku, pieces in (("sku-b", 100), ("sku-c", 0)):
            Product.objects.create(
                sku=sku, name="A rug", price_minor=5_000_000, currency="idr", available=pieces
            )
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
    assert [charge["status"] for charge in sandbox.charges()] == [*earlier, "succeeded"]
    assert purchases.count() == before + len(earlier) + len(refusals) + 1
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


@pytest.mark.parametrize("moment", ["before the order", "while the order waits"])
def test_a_buyer_pays_only_the_price_that_the_page_shows(page, refusals, moment):
    product = Product.objects.filter(sku=SKU)
    price = product.get().price_minor + 100
    if moment == "before the order":
        product.update(price_minor=price)
        page.click("#buy")
    else:
        refusals.append(moment)
        kind_controls.change(KIND, operator(), "a test", paused=True)
        page.click("#buy")
        shows(page, "#status", "Accepted.")
        product.update(price_minor=price)
        kind_controls.change(KIND, operator(), "a test", paused=False)
    shows(page, "#status", "has changed. Nothing was charged.")
    picture(page, "storefront-price-changed")

    page.click("#another")
    shows(page, "label:has([name=sku]:checked)", format_amount(price, "eur"))
    product.update(available=F("available") + 1)  # a restock is no reason to refuse
    page.click("#buy")
    assert is_paid(page)
    assert Purchase.objects.latest("created_at").amount == price
    expect(page.locator("#changed")).to_be_hidden()

    product.update(price_minor=price + 100)
    page.reload()
    assert is_paid(page)
    expect(page.locator("#changed")).to_be_visible()


@pytest.mark.parametrize("earlier", [["refunded"]])
def test_a_payment_that_is_approved_while_its_purchase_is_cancelled_shows_its_refund(page):
    page.select_option("#card", label="Asks for 3-D Secure")
    page.click("#buy")
    shows(page, "#status", "Waiting for your bank")
    kind_controls.change(KIND, operator(), "a test", paused=True)
    waiting = Operation.objects.filter(kind=KIND, state="pending")
    wait_until(waiting.exists)
    with page.expect_response(lambda response: response.request.method == "POST"):
        page.click("#approve")
    assert purchase.get(waiting.get().pk).cancel()
    kind_controls.change(KIND, operator(), "a test", paused=False)

    shows(page, "#status", "Your payment was refunded.")
    shows(page, "#charges", "1")
    expect(page.locator("#refunded")).to_be_visible()
    picture(page, "storefront-refunded")
    page.click("#another")
    shows(page, "#status", "Nothing is ordered yet.")
    page.click("#buy")
    assert is_paid(page)
    expect(page.locator("#refunded")).to_be_hidden()


def expect_in_view(page, selector):
    expect(page.locator(selector)).to_be_in_viewport(ratio=1)


def lose_a_third(page, first):
    """Lose every third request to each URL, alternately before and after the server gets it."""
    numbers = Counter()

    def send(route):
        kind = route.request.method, urlsplit(route.request.url).path
        numbers[kind] += 1
        if numbers[kind] % 3 != first:
            return route.continue_()
        if numbers[kind] % 2:
            route.fetch()
        return route.abort()

    page.route(lambda url: "/api/" in url or "/sandbox" in url, send)


@pytest.mark.parametrize("first", [1, 2])
def test_a_phone_that_loses_a_third_of_all_requests_pays_once(page, first):
    page.set_viewport_size(PHONE)
    page.evaluate("""() => {
        const status = document.getElementById("status");
        window.tones = new Set();
        new MutationObserver(() => tones.add(status.className)).observe(status, {childList: true});
    }""")
    lose_a_third(page, first)
    page.select_option("#card", label="Asks for 3-D Secure")
    page.click("#buy")
    expect_in_view(page, "#status")
    for selector in ("#approve", "#status", "#buy"):
        expect_in_view(page, selector)
    picture(page, "storefront-phone-bank", full_page=False)
    page.click("#approve")

    assert is_paid(page)
    expect_in_view(page, "#status")
    assert page.evaluate("[...tones]") == ["", "good"]
    picture(page, "storefront-phone-paid", full_page=False)
    page.unroute_all(behavior="ignoreErrors")


def test_a_counter_that_fails_leaves_the_orders_status_alone(page):
    page.route("**/sandbox?*", lambda route: route.abort())
    page.click("#buy")
    shows(page, "#status", "Paid.")
    with page.expect_event("requestfailed"):
        shows(page, "#charges", "…")
    assert page.inner_text("#status").endswith(": Paid. The item is yours.")
    page.unroute_all(behavior="ignoreErrors")
    assert is_paid(page)


def test_no_second_tap_or_enter_orders_again(page):
    page.set_viewport_size(PHONE)
    page.focus("#buy")
    for _ in range(2):
        page.keyboard.press("Enter")
        assert is_paid(page)
    page.click("#buy", force=True)
    expect(page.locator("#buy")).to_be_disabled()
    assert is_paid(page)


@pytest.mark.parametrize("earlier", [["declined"]])
def test_a_reload_shows_a_result_beside_its_order_until_another_one_starts(page):
    page.check("[value=sku-b]")
    page.select_option("#card", label="Is declined")
    page.click("#buy")
    shows(page, "#status", "Nothing was charged.")
    page.reload()
    shows(page, "#status", "Nothing was charged.")
    shows(page, "#status", "A rug for 50,000.00 IDR: ")
    shows(page, "#purchase", str(Purchase.objects.latest("created_at").pk))
    shows(page, "label:has([name=sku]:checked)", "50,000.00 IDR")
    picture(page, "storefront-declined")

    page.click("#another")
    shows(page, "#status", "Nothing is ordered yet.")
    page.click("#buy")
    assert is_paid(page)


def test_a_tab_learns_the_result_of_an_order_that_another_tab_has_finished(page):
    page.route(PURCHASES, lambda route: route.abort())
    page.click("#buy")
    shows(page, "#log", "no response")
    with page.context.new_page() as other:
        other.goto(page.url)
        assert is_paid(other)
    page.reload()
    page.unroute_all(behavior="ignoreErrors")
    assert is_paid(page)


@pytest.mark.parametrize("earlier", [["succeeded"]])
def test_buy_does_not_take_over_an_order_that_is_open_in_another_tab(page):
    with page.context.new_page() as other:
        other.goto(page.url)
        other.check("[value=sku-b]")
        other.select_option("#card", label="Asks for 3-D Secure")
        other.click("#buy")
        shows(other, "#status", "Waiting for your bank")

        page.click("#buy")
        shows(page, "#status", "Another order is open: A rug for 50,000.00 IDR.")
        picture(page, "storefront-another-order")
        other.click("#approve")
        shows(other, "#status", "A rug for 50,000.00 IDR: Paid.")
    shows(page, "#status", "Nothing new was ordered.")

    page.click("#buy")
    assert is_paid(page)
    bought = Purchase.objects.latest("created_at")
    assert bought.sku == SKU
    shows(
        page, "#status", f"{bought.product.name} for {format_amount(bought.amount, 'eur')}: Paid."
    )
    shows(page, "#purchase", str(bought.pk))
    picture(page, "storefront-paid")


def test_a_new_tab_names_an_open_order_with_the_amount_that_was_ordered(page):
    product = Product.objects.get(sku=SKU)
    page.select_option("#card", label="Asks for 3-D Secure")
    page.click("#buy")
    shows(page, "#status", "Waiting for your bank")
    Product.objects.filter(sku=SKU).update(price_minor=product.price_minor + 100)
    with page.context.new_page() as other:
        other.goto(page.url)
        other.click("#approve")
        shows(other, "#status", f"{format_amount(product.price_minor, 'eur')}: Paid.")
        expect(other.locator("#elsewhere")).to_be_visible()
        picture(other, "storefront-from-another-tab")
    assert is_paid(page)
    expect(page.locator("#elsewhere")).to_be_hidden()


@pytest.mark.parametrize("script", ["client", "storefront"])
def test_the_page_says_that_a_script_has_not_loaded(page, script):
    page.route(f"**/{script}*.js", lambda route: route.abort())
    page.reload()
    expect(page.get_by_text("has not loaded")).to_be_visible()
    expect(page.locator("#buy")).to_be_disabled()
    picture(page, "storefront-without-script")
    page.unroute_all()
    page.reload()
    page.click("#buy")
    assert is_paid(page)
    expect(page.get_by_text("has not loaded")).to_be_hidden()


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
    expect(page.locator("#buy")).to_be_disabled()
    page.context.set_offline(False)
    assert is_paid(page)


def test_lost_responses_without_storage(page):
    page.add_init_script(
        "Object.defineProperty(window, 'localStorage', {get() { throw new Error('denied') }})"
    )
    page.reload()
    page.check("#lose")
    counts = []
    page.on("request", lambda request: counts.append("sandbox?" in request.url))
    page.click("#buy")
    assert is_paid(page)
    shows(page, "#log", "4. POST")

    counts.clear()
    page.reload()
    assert is_paid(page)
    assert sum(counts) == 4


def test_the_gateway_is_down_for_a_while(page):
    with page.expect_response(lambda response: response.request.method == "PATCH"):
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
    with page.expect_response(lambda response: response.request.method == "PATCH"):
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
