"""Chromium sends the shop's form and the admin's "Save" twice, with and without the decorator.

Screenshots go into the directory ``SCREENSHOTS``, if that variable is set.
"""

import pytest
from django.contrib.auth.models import User
from playwright.sync_api import expect

from deploy.local.ports import HOST
from inventory.models import Product, Review
from operations.http.idempotency.second_click import PLACES
from operations.models import Operation, Requests
from tests.failure_lab.forms.gate import closed_gate
from tests.failure_lab.web_servers import add_server
from tests.lab.admin_in_browser import page, send_password
from tests.lab.chromium import browser, picture
from tests.lab.proxy import Proxy
from tests.lab.waiting import wait_until
from tests.lab.without_guard.removal import remove_guards

__all__ = ["browser", "page"]

pytestmark = pytest.mark.release


class Form:
    """A page in the browser, which reaches the shop through a proxy."""

    def __init__(self, page, proxy):
        self.page, self.proxy = page, proxy

    def open(self):
        # Playwright turns off the cache that keeps a page for "Back". The HTTP cache keeps it too,
        # but only if the form is sent to another URL, so this one has a query.
        self.page.goto(f"{self.proxy.url}{self.path}?new")
        self.fill(1)

    def aim(self):
        self.page.get_by_role("button", name=self.button, exact=True).hover()

    def click(self):
        """Unlike a locator's ``click()``, this waits for no earlier navigation."""
        self.page.mouse.down()
        self.page.mouse.up()

    def send(self):
        self.aim()
        self.click()
        self.expect_next_page()

    def expect_next_page(self):
        expect(self.page).to_have_url(self.proxy.url + self.next_path)
        expect(self.page.get_by_text(self.message).first).to_be_visible()

    def token(self):
        return self.page.locator("[name=csrfmiddlewaretoken]").last.input_value()

    def posts(self):
        return sum(sent.startswith(f"POST {self.path}".encode()) for sent in self.proxy.requests)


class ReviewForm(Form):
    path, next_path = "/shop/reviews/new", "/shop/reviews"
    button, message = "Send", "Thank you for your review."

    def fill(self, version):
        self.page.get_by_label("Your review").fill(f"It writes well, says version {version}.")

    def runs(self):
        assert Operation.objects.count() == Review.objects.count()
        return Review.objects.count()


class AdminForm(Form):
    next_path = "/admin/inventory/product/"
    button, message = "Save", "was changed successfully"

    @property
    def path(self):
        return f"{self.next_path}{Product.objects.get().pk}/change/"

    def fill(self, version):
        self.page.get_by_label("Name").fill(f"Pen {self.runs()}.{version}")
        self.page.get_by_label("Restock").fill("1")

    def runs(self):
        return Product.objects.get().available


@pytest.fixture
def open_shop(page, stack):
    """Starts the shop, and logs in. It returns the proxy."""
    Product.objects.create(sku="pen", price_minor=1, currency="eur", available=0)
    User.objects.create_superuser("ada", password="first-program")
    stack.env["STOREFRONT"] = "1"
    stack.env["EXTRA_APPS"] += ",tests.failure_lab.forms"
    with Proxy("http://127.0.0.1") as proxy:

        def start(*without):
            if without:
                remove_guards(stack, *without)
            proxy.lead_to(stack.start(workers=0, dispatchers=0, sandbox=False).api_url)
            page.goto(f"{proxy.url}/admin/")
            send_password(page)
            page.wait_for_url(f"{proxy.url}/admin/")
            return proxy

        yield start


def double_click(form, stack, *, is_protected):
    form.aim()
    with closed_gate(stack) as gate:
        form.click()
        gate.wait_for(running=1)
        form.click()
        gate.wait_for(running=1 if is_protected else 2, waiting=int(is_protected))
    form.expect_next_page()
    if is_protected:
        expect(form.page.get_by_text(form.message)).to_have_count(1)


def lose_response(form):
    """Chromium sends the form again by itself, since it has used that connection before."""
    form.proxy.reset_after(b"POST ")
    form.send()


@pytest.mark.parametrize("kind", [ReviewForm, AdminForm])
@pytest.mark.parametrize("is_protected", [True, False], ids=["protected", "control"])
def test_a_repeat_counts_once_and_an_edit_counts_again(page, stack, open_shop, kind, is_protected):
    form = kind(page, open_shop() if is_protected else open_shop("form decorator"))
    runs_of_two = 1 if is_protected else 2

    form.open()
    double_click(form, stack, is_protected=is_protected)
    wait_until(lambda: form.runs() == runs_of_two)

    form.open()
    token = form.token()
    lose_response(form)
    assert (form.posts(), form.runs()) == (4, 2 * runs_of_two)

    page.go_back()
    assert form.token() != token  # The browser may not store these pages.
    form.fill(2)
    form.send()
    assert form.runs() == 2 * runs_of_two + 1

    page.go_back()
    form.fill(2)
    form.send()
    assert form.runs() == 2 * runs_of_two + 2


def test_a_click_without_a_place_gets_a_page_that_can_be_reloaded(page, stack, open_shop):
    form = ReviewForm(page, open_shop())
    form.open()
    picture(page, "form")
    form.aim()
    with closed_gate(stack) as gate:
        for waiting in range(1 + PLACES):
            form.click()
            gate.wait_for(running=1, waiting=waiting)
        form.click()
        expect(page.get_by_text("Your form is still being processed")).to_be_visible()
        picture(page, "form-in-progress")
    wait_until(Review.objects.exists)
    page.reload()
    form.expect_next_page()
    picture(page, "form-sent")
    assert form.runs() == 1

    wait_until(lambda: Requests.objects.get().repeats)
    page.goto(f"{form.proxy.url}/admin/operations/requests/")
    picture(page, "form-requests")
    page.get_by_role("link", name=f"POST {form.path}").click()
    expect(page.get_by_role("link", name="inventory.tasks.verify_review").first).to_be_visible()
    picture(page, "form-request")
    assert form.message not in page.content()


def open_checkout(page, stack, server, ending):
    """Start a web process, aim at the button of a full cart, and return the cart's URL."""
    Product.objects.create(sku="pen", price_minor=1, currency="eur", available=0)
    stack.env["STOREFRONT"] = "1"
    stack.env["EXTRA_APPS"] += ",tests.failure_lab.forms"
    url = f"http://{HOST}:{add_server(stack, server)}/shop/checkout"
    stack.apis[0].wait_ready()
    page.goto(f"{url}?{ending}")
    expect(page.get_by_text("Cart: pen")).to_be_visible()
    page.get_by_role("button").hover()
    return url


def expect_one_payment_after_a_reload(page, url, text):
    page.reload()
    expect(page.get_by_text(text)).to_be_visible()
    page.goto(url)
    expect(page.get_by_text("Cart: empty")).to_be_visible()
    assert Product.objects.get().available == 1


@pytest.mark.parametrize(
    ("server", "ending", "text"),
    [("wsgi", "template", "cannot be shown"), ("asgi", "redirect", "Cart: empty")],
)
def test_a_reload_after_a_kill_empties_the_paid_cart(page, stack, server, ending, text):
    url = open_checkout(page, stack, server, ending)
    with closed_gate(stack) as gate, page.expect_event("requestfailed"):
        Form(page, None).click()
        gate.wait_for(running=1)
        stack.apis[0].kill()
    stack.apis[0].start()
    expect_one_payment_after_a_reload(page, url, text)


def test_under_asgi_a_double_click_on_a_template_response_pays_once(page, stack):
    url = open_checkout(page, stack, "asgi", "template")
    with closed_gate(stack) as gate:
        for waiting in range(2):
            Form(page, None).click()
            gate.wait_for(running=1, waiting=waiting)
    expect(page.get_by_text("cannot be shown")).to_be_visible()
    picture(page, "form-without-result")
    expect_one_payment_after_a_reload(page, url, "cannot be shown")
