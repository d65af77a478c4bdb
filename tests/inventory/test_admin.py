"""Products in the admin. A page that was loaded earlier must not overwrite the stock."""

from typing import Any

import pytest
from django.contrib.auth.models import User
from django.test import Client

from inventory import stock
from inventory.models import Product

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


def save(admin: Client, product: Product, **changes: Any) -> Product:
    form = {"name": product.name, "price_minor": 250, "currency": "eur", "restock": "", **changes}
    answer = admin.post(f"/admin/inventory/product/{product.pk}/change/", form)
    assert answer.status_code == 302, answer.content
    return Product.objects.get(pk=product.pk)


def test_a_change_of_the_name_does_not_change_the_stock(admin: Client, product: Product) -> None:
    """Also when the page was loaded before pieces were reserved."""
    stock.reserve("sku-a", 4, epoch=1)

    saved = save(admin, product, name="Another", available=999, reserved=0, version=9)

    assert (saved.name, saved.version) == ("Another", 2)
    assert (saved.available, saved.reserved) == (10, 4)


@pytest.mark.parametrize(("restock", "available"), [(5, 15), (-6, 4), (-7, 10)])
def test_pieces_are_added_and_removed(
    admin: Client, product: Product, restock: int, available: int
) -> None:
    """Reserved pieces cannot be removed."""
    stock.reserve("sku-a", 4, epoch=1)

    saved = save(admin, product, restock=restock)

    assert (saved.available, saved.reserved, saved.version) == (available, 4, 1)


@pytest.mark.parametrize("field", ["price_minor", "restock"])
def test_a_number_that_no_column_holds_is_refused(
    admin: Client, product: Product, field: str
) -> None:
    """With an explanation beside the form."""
    form = {"name": "A thing", "price_minor": 250, "currency": "eur", field: 2**63 - 1}

    answer = admin.post(f"/admin/inventory/product/{product.pk}/change/", form)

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
