"""The stock of a product: conditional UPDATEs and CHECK constraints."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from django.db import IntegrityError, connection, transaction

from inventory import stock
from inventory.models import Product
from tests.lab.waiting import PATIENCE

pytestmark = pytest.mark.slow


def a_product(available: int = 10, sku: str = "sku-a") -> Product:
    return Product.objects.create(
        sku=sku, name="A thing", price_minor=250, currency="eur", available=available
    )


def pieces(product: Product) -> tuple[int, int]:
    product.refresh_from_db()
    return product.available, product.reserved


@pytest.mark.django_db
def test_reserved_pieces_are_confirmed_or_released() -> None:
    product = a_product()

    held = stock.reserve("sku-a", 4, epoch=7)

    assert held == stock.Reserved(product.pk, 250, "eur")
    assert pieces(product) == (10, 4)
    stock.confirm(product.pk, 3, epoch=6)
    assert pieces(product) == (7, 1)
    stock.release(product.pk, 1, epoch=5)
    assert pieces(product) == (7, 0)
    assert product.fence == 7
    assert product.version == 1, "the stock does not change the version"


@pytest.mark.django_db
def test_reserved_pieces_cannot_be_reserved_again() -> None:
    product = a_product(available=5)

    assert stock.reserve("sku-a", 3, epoch=1)
    assert stock.reserve("sku-a", 3, epoch=2) is None
    assert stock.reserve("sku-b", 1, epoch=3) is None
    assert pieces(product) == (5, 3)


@pytest.mark.django_db
def test_no_more_pieces_are_released_than_are_reserved() -> None:
    product = a_product()
    stock.reserve("sku-a", 2, epoch=1)

    for let_go in (stock.release, stock.confirm):
        with pytest.raises(stock.StockMismatch):
            let_go(product.pk, 3, epoch=1)

    assert pieces(product) == (10, 2)


@pytest.mark.django_db
def test_reserved_pieces_cannot_be_removed() -> None:
    product = a_product()
    stock.reserve("sku-a", 8, epoch=1)

    assert stock.restock(product.pk, 5)
    assert not stock.restock(product.pk, -8)
    assert stock.restock(product.pk, -7)
    assert pieces(product) == (8, 8)


@pytest.mark.req("F1")
@pytest.mark.django_db
@pytest.mark.parametrize(
    "change",
    [
        "reserved = reserved + 11",
        "reserved = -1",
        "available = -1",
        "price_minor = 0",
        "currency = 'EUR'",
        "sku = ''",
    ],
)
def test_the_database_refuses_an_impossible_stock(change: str) -> None:
    """Also from code that does not use ``inventory.stock``."""
    a_product()

    with (
        pytest.raises(IntegrityError, match="inventory_"),
        transaction.atomic(),
        connection.cursor() as cursor,
    ):
        cursor.execute(f"UPDATE inventory_product SET {change}")


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("change", "version"),
    [
        ("name = 'Another'", 2),
        ("price_minor = 300", 2),
        ("currency = 'usd', name = 'Another'", 2),
        ("name = name, price_minor = 250", 1),
        ("available = available + 1", 1),
    ],
)
def test_the_version_does_not_grow_with_the_stock(change: str, version: int) -> None:
    """Changes by plain SQL count too."""
    product = a_product()

    with connection.cursor() as cursor:
        cursor.execute(f"UPDATE inventory_product SET {change}")

    product.refresh_from_db()
    assert product.version == version


@pytest.mark.req("F1")
@pytest.mark.usefixtures("database")
def test_of_sixty_buyers_at_once_ten_get_the_ten_pieces() -> None:
    """Each buyer has its own connection."""
    product = a_product(available=10)

    assert sum(race(60, lambda: stock.reserve("sku-a", 1, epoch=1) is not None)) == 10
    assert pieces(product) == (10, 10)
    assert sum(race(20, lambda: confirms(product))) == 10
    assert pieces(product) == (0, 0)


@pytest.mark.usefixtures("database")
def test_without_condition_and_constraint_updates_are_lost() -> None:
    """The code reads a number and writes it back later, which is wrong."""
    product = a_product(available=10)
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE inventory_product DROP CONSTRAINT inventory_stock_is_there")
    reading = threading.Barrier(20)

    def buy_carelessly() -> bool:
        seen = Product.objects.get(pk=product.pk)
        reading.wait(PATIENCE)
        if seen.available - seen.reserved < 1:
            return False
        Product.objects.filter(pk=product.pk).update(reserved=seen.reserved + 1)
        return True

    assert sum(race(20, buy_carelessly)) == 20
    assert pieces(product) == (10, 1), "nineteen updates are lost"


def confirms(product: Product) -> bool:
    try:
        stock.confirm(product.pk, 1, epoch=1)
    except stock.StockMismatch:
        return False
    return True


def race(count: int, act: Callable[[], bool]) -> list[bool]:
    """Let this many threads act at the same moment, each on its own connection."""
    start = threading.Barrier(count)

    def run(_: int) -> bool:
        try:
            connection.ensure_connection()
            start.wait(PATIENCE)
            return act()
        finally:
            connection.close()

    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(run, range(count)))
