"""The shop's own pages of the admin, in Chromium."""

import re

import pytest
from django.contrib.auth.models import User
from playwright.sync_api import expect

from inventory.models import Product
from purchases import states
from tests.lab.accepting import accept, owner
from tests.lab.admin_in_browser import send_password
from tests.lab.chromium import browser, new_context, picture

__all__ = ["browser"]

pytestmark = pytest.mark.release


@pytest.fixture(scope="module")
def window(browser):
    with new_context(browser) as context:
        yield context


@pytest.fixture
def visit(window, stack):
    """Open a page in a new tab, as a superuser."""
    stack.start(workers=0, dispatchers=0)
    User.objects.create_superuser("ada", password="first-program")

    def visit(path):
        page = window.new_page()
        page.goto(f"{stack.api_url}/admin/{path}")
        return page

    send_password(page := visit(""))
    page.wait_for_selector("#logout-form")
    return visit


def test_a_restock_in_an_earlier_tab_keeps_a_new_price(visit):
    product = Product.objects.create(sku="pen", name="Pen", price_minor=1250, currency="eur")
    first, second, third = (visit(f"inventory/product/{product.pk}/change/") for _ in range(3))
    for page, field, value, said in (
        (first, "price_minor", "2000", "changed successfully"),
        (second, "restock", "5", "20.00 EUR"),
        (third, "price_minor", "1300", "The price has changed to 20.00 EUR"),
    ):
        page.fill(f"#id_{field}", value)
        page.click("[name=_save]")
        expect(page.locator("#main")).to_contain_text(said)
        picture(page, f"product-{field}-{value}")

    product.refresh_from_db()
    assert (product.price_minor, product.available) == (2000, 5)


def test_deleting_a_user_names_calls_and_purchases(visit):
    Product.objects.create(sku="pen", name="Pen", price_minor=1250, currency="eur", available=1)
    ann = owner("ann")
    call = accept("purchases.purchase", publish=False, user=ann, sku="pen")
    page = visit(f"auth/user/{ann}/delete/")
    picture(page, "delete-with-calls")
    page.get_by_role("link", name="purchases.purchase", exact=True).click()
    expect(page).to_have_url(re.compile(str(call)))

    states.reserve(call, ann, "pen", 1, "pm_card_visa", epoch=1)
    page = visit(f"auth/user/{ann}/delete/")
    expect(page.locator("#content")).to_contain_text("manage.py erase_user")
    picture(page, "delete-a-buyer")
    page = visit("operations/storedschedule/add/")


def luminance(element, name):
    colour = element.evaluate("(element, name) => getComputedStyle(element)[name]", name)
    parts = [int(part) / 255 for part in re.findall(r"\d+", colour)[:3]]
    red, green, blue = (c / 12.92 if c <= 0.04045 else ((c + 0.055) / 1.055) ** 2.4 for c in parts)
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue


def test_the_headers_of_a_users_form_are_readable(visit):
    page = visit(f"auth/user/{User.objects.get(username='ada').pk}/change/")
    header = page.locator(".selector-chosen-title").first
    for scheme in ("light", "dark"):
        page.emulate_media(color_scheme=scheme)
        picture(page, f"user-{scheme}")
        for text in ("label", ".helptext"):
            pair = luminance(header, "backgroundColor"), luminance(header.locator(text), "color")
            assert (max(pair) + 0.05) / (min(pair) + 0.05) >= 4.5
