"""A user's inventory: the supplier's snapshots and what was bought."""

import uuid

import pytest
from django.db import IntegrityError, transaction
from pytest_django import DjangoAssertNumQueries

from inventory.models import OwnedItem, Source
from inventory.supplier import Snapshot
from inventory.user_inventory import (
    UserInventory,
    apply_snapshot,
    grant,
    inventory_version,
    lock_inventory_version,
    read_inventory,
)
from tests.lab.accepting import owner as user

pytestmark = [pytest.mark.slow, pytest.mark.django_db]


def apply(owner: int, revision: int, **items: int) -> bool:
    return apply_snapshot(owner, Snapshot(revision, items))


def test_the_first_version_is_0(
    django_assert_num_queries: DjangoAssertNumQueries,
) -> None:
    owner = user()

    with django_assert_num_queries(1):
        assert read_inventory(owner) == UserInventory(revision=None, version=0, items={})
    assert inventory_version(owner) == lock_inventory_version(owner) == 0
    assert read_inventory(owner).version == 0


def test_a_snapshot_replaces_the_one_before() -> None:
    owner, other = user(), user("other")
    apply(other, 9, a=5)

    assert apply(owner, 1, a=1, b=2, unsold=3)
    assert apply(owner, 2, b=4, c=1, gone=0)

    assert read_inventory(owner) == UserInventory(2, 2, {"b": 4, "c": 1})
    assert read_inventory(other) == UserInventory(9, 1, {"a": 5})


@pytest.mark.req("B10")
def test_a_snapshot_that_is_not_newer_changes_nothing() -> None:
    owner = user()
    apply(owner, 5, a=1)

    assert not apply(owner, 4, a=9)
    assert not apply(owner, 5, a=9)

    assert read_inventory(owner) == UserInventory(5, 1, {"a": 1})


def test_a_snapshot_does_not_change_what_was_bought_here() -> None:
    """Both quantities of a sku are added up."""
    owner = user()
    apply(owner, 1, a=1)
    grant(owner, "a", 2, operation=uuid.uuid4())
    grant(owner, "a", 3, operation=uuid.uuid4())
    assert read_inventory(owner) == UserInventory(1, 3, {"a": 6})

    apply(owner, 2, b=1)

    assert read_inventory(owner) == UserInventory(2, 4, {"a": 5, "b": 1})


def test_a_grant_before_the_first_sync_creates_the_inventory() -> None:
    owner = user()

    grant(owner, "a", 2, operation=uuid.uuid4())

    assert read_inventory(owner) == UserInventory(None, 1, {"a": 2})
    assert apply(owner, 0), "revision 0 is newer than no revision"


def test_an_operation_grants_once() -> None:
    owner, operation = user(), uuid.uuid4()
    grant(owner, "a", 1, operation=operation)

    with (
        pytest.raises(IntegrityError, match="inventory_one_grant_per_operation"),
        transaction.atomic(),
    ):
        grant(owner, "a", 1, operation=operation)

    assert read_inventory(owner) == UserInventory(None, 1, {"a": 1})


@pytest.mark.parametrize(
    ("wrong", "constraint"),
    [
        ({"sku": "a"}, "inventory_one_supplier_line_per_sku"),
        ({"operation": uuid.UUID(int=1)}, "inventory_only_purchases_are_granted"),
        ({"source": Source.PURCHASE}, "inventory_only_purchases_are_granted"),
        ({"quantity": 0}, "inventory_owned_quantity_is_positive"),
    ],
)
def test_the_database_refuses_what_cannot_be(wrong: dict[str, object], constraint: str) -> None:
    owner = user()
    apply(owner, 1, a=1)
    line = {"sku": "b", "quantity": 1, "source": Source.SUPPLIER, "operation": None, **wrong}

    with pytest.raises(IntegrityError, match=constraint), transaction.atomic():
        OwnedItem.objects.create(owner_id=owner, **line)
