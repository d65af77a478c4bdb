"""Products in the admin. A page that was loaded earlier must not overwrite the stock."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest
from django.contrib.auth.models import User
from django.db import connection, transaction
from django.test import Client

from inventory import stock
from inventory.limits import LARGEST_NUMBER
from inventory.models import Product
from sekali.database import fetch_tuples
from tests.lab.waiting import wait_until

# In a transaction of the test, a slow page would meet idle_in_transaction_session_timeout.
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]


@pytest.fixture
def admin() -> Client:
    user = User.objects.create(username="admin", is_staff=True, is_superuser=True)
    client = Client()
    client.force_login(user)
    return client


@pytest.fixture
def product() -> Product:
    return Product.objects.create(
        sku="sku-a", name="A thing", price_minor=250, currency="eur", available=10
    )


def send(admin: Client, product: Product, **changes: Any) -> Any:
    """Send the form of a page that showed ``product``."""
    shown = {name: getattr(product, name) for name in ("name", "price_minor", "currency")}
    form = shown | {f"initial-{name}": value for name, value in shown.items()} | changes
    return admin.post(f"/admin/inventory/product/{product.pk}/change/", form)


def save(admin: Client, product: Product, **changes: Any) -> Product:
    answer = send(admin, product, **changes)
    assert answer.status_code == 302, answer.content
    return Product.objects.get(pk=product.pk)


def test_a_change_of_the_name_does_not_change_the_stock(admin: Client, product: Product) -> None:
    """Also when the page was loaded before pieces were reserved."""
    stock.reserve("sku-a", 4, epoch=1)

    saved = save(admin, product, name="Another", available=999, reserved=0, version=9)

    assert (saved.name, saved.version) == ("Another", 2)
    assert (saved.available, saved.reserved) == (10, 4)


def test_an_earlier_page_saves_only_what_was_typed(admin: Client, product: Product) -> None:
    save(admin, product, price_minor=900, currency="usd")

    saved = save(admin, product, restock=5, name="Another")

    assert (saved.price_minor, saved.currency) == (900, "usd")
    assert (saved.available, saved.name) == (15, "Another")


@pytest.mark.parametrize(
    ("field", "first", "second"),
    [
        ("name", "Cup", {"name": "Mug"}),
        ("price_minor", 900, {"price_minor": 300}),
        ("currency", "jpy", {"currency": "usd"}),
        ("currency", "jpy", {"price_minor": 300}),  # a price and its currency are one value
        ("price_minor", 900, {"currency": "usd"}),
    ],
)
def test_an_earlier_page_does_not_silently_undo_a_change(admin, product, field, first, second):
    save(admin, product, **{field: first})

    form = send(admin, product, restock=5, **second).context["adminform"].form

    assert form.errors.keys() == {field}
    assert f"It is {first} now." in form.errors[field][0]
    assert Product.objects.values_list(field, "available").get() == (first, 10)
    saved = save(admin, product, **form.data.dict())
    assert (second | {"available": 15}).items() <= vars(saved).items()


def test_a_form_is_checked_against_a_change_that_commits_meanwhile(admin, product):
    def rename():
        with closing(connection):
            return send(admin, product, name="Mug").text

    with ThreadPoolExecutor() as pool:
        with transaction.atomic():
            Product.objects.update(name="Cup")
            page = pool.submit(rename)
            wait_until(lambda: fetch_tuples("SELECT 1 FROM pg_locks WHERE NOT granted", {}))
        assert "It is Cup now." in page.result()


def test_a_browser_refills_no_field_after_back(admin, product):
    form = admin.get(f"/admin/inventory/product/{product.pk}/change/").context["adminform"].form
    assert ['autocomplete="off"' in str(field) for field in form] == [True] * 4


def test_a_new_currency_must_be_one_that_the_shop_can_charge(admin, product, settings):
    for currency in ("eru", "EUR", ""):
        assert list(send(admin, product, currency=currency).context["errors"]) != []
    assert "STRIPE_ISK_UGX_IN_HUNDREDTHS" in send(admin, product, currency="isk").text
    settings.STRIPE_ISK_UGX_IN_HUNDREDTHS = True
    saved = save(admin, product, currency="isk")
    settings.STRIPE_ISK_UGX_IN_HUNDREDTHS = False
    assert save(admin, saved, restock=1).available == 11


@pytest.mark.parametrize(("restock", "available"), [(5, 15), (-6, 4)])
def test_pieces_are_added_and_removed(
    admin: Client, product: Product, restock: int, available: int
) -> None:
    stock.reserve("sku-a", 4, epoch=1)

    saved = save(admin, product, restock=restock)

    assert (saved.available, saved.reserved, saved.version) == (available, 4, 1)


@pytest.mark.parametrize(
    ("restock", "error"), [(-7, "remove at most 6"), (LARGEST_NUMBER, "add at most")]
)
def test_a_refused_restock_is_an_error_and_saves_nothing(admin, product, restock, error):
    stock.reserve("sku-a", 4, epoch=1)

    page = send(admin, product, restock=restock, name="Another")

    assert error in page.context["adminform"].form.errors["restock"][0]
    assert list(page.context["messages"]) == []
    assert Product.objects.values_list("name", "available").get() == ("A thing", 10)


@pytest.mark.parametrize("field", ["price_minor", "restock"])
def test_a_number_that_no_column_holds_is_refused(
    admin: Client, product: Product, field: str
) -> None:
    """With an explanation beside the form."""
    answer = send(admin, product, **{field: 2**63 - 1})

    assert (answer.status_code, len(answer.context["errors"])) == (200, 1)


@pytest.mark.parametrize(
    "path",
    [
        "inventory/product/",
        "inventory/product/add/",
        "inventory/inventory/",
        "inventory/owneditem/",
        "purchases/purchase/",
    ],
)
def test_the_pages_can_be_opened(admin: Client, product: Product, path: str) -> None:
    assert admin.get(f"/admin/{path}").status_code == 200


def test_rows_that_only_operations_write_cannot_be_edited(admin: Client) -> None:
    for path in ("inventory/owneditem/add/", "purchases/purchase/add/"):
        assert admin.get(f"/admin/{path}").status_code == 403
