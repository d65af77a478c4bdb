"""The prices of products, kept in memory."""

import pytest
from pytest_django import DjangoAssertNumQueries

from inventory.known_products import KnownProducts
from inventory.models import Product

pytestmark = [pytest.mark.slow, pytest.mark.django_db]


def a_product(sku: str) -> Product:
    return Product.objects.create(sku=sku, name="A thing", price_minor=250, currency="eur")


def test_a_known_product_needs_no_sql_statement(
    django_assert_num_queries: DjangoAssertNumQueries,
) -> None:
    products = KnownProducts()
    a_product("sku-a")

    with django_assert_num_queries(1):
        assert products.price_of("sku-a")
    with django_assert_num_queries(0):
        assert products.price_of("sku-a") == 250


def test_a_new_product_is_known_at_once() -> None:
    """A missing product is not kept in memory."""
    products = KnownProducts()

    assert products.price_of("sku-a") is None
    a_product("sku-a")
    assert products.price_of("sku-a")


def test_a_deleted_product_is_forgotten_after_some_seconds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    products = KnownProducts()
    product = a_product("sku-a")
    assert products.price_of("sku-a")
    product.delete()
    assert products.price_of("sku-a")

    monkeypatch.setattr("inventory.known_products.FRESH", 0)

    assert products.price_of("sku-a") is None


def test_memory_is_bounded(
    monkeypatch: pytest.MonkeyPatch, django_assert_num_queries: DjangoAssertNumQueries
) -> None:
    monkeypatch.setattr("inventory.known_products.CAPACITY", 2)
    products = KnownProducts()
    for sku in ("sku-a", "sku-b", "sku-c"):
        a_product(sku)
        assert products.price_of(sku)

    with django_assert_num_queries(1):
        assert products.price_of("sku-c")
        assert products.price_of("sku-b")
        assert products.price_of("sku-a")
