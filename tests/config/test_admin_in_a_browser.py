"""The shop's own pages of the admin, in Chromium."""

import re
from unittest import mock

import pytest
from django.contrib.auth.models import User
from playwright.sync_api import expect

from inventory.models import Product
from inventory.tasks import sync_inventory
from operations import testing
from operations.models import DeadLetter
from purchases import states
from tests.inventory.shop_tasks import add_role
from tests.lab.accepting import accept, owner
from tests.lab.admin_in_browser import log_in, page, send_password
from tests.lab.chromium import browser, new_context, picture

__all__ = ["browser", "page"]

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
    for tab, field, value, said in (
        (first, "price_minor", "2000", "changed successfully"),
        (second, "restock", "5", "20.00 EUR"),
        (third, "price_minor", "1300", "It is 2000 now."),
    ):
        tab.fill(f"#id_{field}", value)
        tab.click("[name=_save]")
        expect(tab.locator("#main")).to_contain_text(said)
        picture(tab, f"product-{field}-{value}")

    product.refresh_from_db()
    assert (product.price_minor, product.available) == (2000, 5)


@pytest.mark.parametrize("button", ["_save", "_continue"])
def test_save_back_and_save_repeats_nothing(visit, button):
    product = Product.objects.create(sku="pen", name="Pen", price_minor=1250, currency="eur")
    page = visit(f"inventory/product/{product.pk}/change/")
    page.fill("#id_price_minor", "2000")
    page.fill("#id_restock", "5")
    page.click(f"[name={button}]")
    expect(page.locator(".messagelist")).to_contain_text("changed successfully")
    Product.objects.update(price_minor=3000)

    page.go_back()
    page.fill("#id_name", "Fountain pen")
    page.click("[name=_save]")

    expect(page.locator("#result_list")).to_contain_text("Fountain pen")
    assert Product.objects.values_list("price_minor", "available").get() == (3000, 5)


def test_a_second_renaming_is_saved_only_after_a_warning(visit):
    product = Product.objects.create(sku="pen", name="Pen", price_minor=1250, currency="eur")
    page = visit(f"inventory/product/{product.pk}/change/")
    Product.objects.update(name="Biro")
    page.fill("#id_name", "Fountain pen")
    page.fill("#id_restock", "-1")
    page.click("[name=_save]")
    expect(page.locator(".field-name")).to_contain_text("It is Biro now.")
    expect(page.locator(".field-restock")).to_contain_text("You can remove at most 0")
    picture(page, "product-errors")
    page.fill("#id_restock", "")
    page.click("[name=_save]")
    expect(page.locator("#result_list")).to_contain_text("Fountain pen")


def test_three_chosen_syncs_are_replayed_and_refused_with_a_reason(stack, page):
    stack.env["SEKALI_UNDO_TIME"] = "0.1"
    users = [owner(name) for name in ("ann", "bob", "cem", "dan")]
    for user in users:
        sync_inventory.apply_async([user], owner=user)
    with mock.patch("inventory.tasks.fetch_snapshot", side_effect=KeyError("items")):
        testing.drain(raise_errors=False)
    chosen = [DeadLetter.objects.get(operation__owner=user).pk for user in users[:3]]
    User.objects.filter(pk__in=users[:3]).delete()
    add_role(stack.start(workers=0, dispatchers=0, sandbox=False), "worker")
    log_in(page, stack)

    page.get_by_label("Sekali").get_by_role("link", name="Dead letters").click()
    page.get_by_label("Ids, as in 3 5 7, or text").fill(" ".join(f"#{id}" for id in chosen))
    page.keyboard.press("Enter")
    page.get_by_role("link", name="Search the single dead letters").click()
    expect(page.get_by_text("3 match.")).to_be_visible()
    picture(page, "three-letters")
    page.get_by_role("link", name="Replay all that match").click()
    page.get_by_role("button", name="Replay dead letters").click()

    row = page.locator("#results tbody tr")
    expect(row).to_have_text(re.compile(r"Refused\s+3\s+unknown_user: \w+"))
    picture(page, "refused-replay")
    row.get_by_role("link").click()
    expect(page.locator(".notice")).to_contain_text("was refused: unknown_user: ")
    picture(page, "refused-letter")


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
