"""The operations that update a user's inventory from the supplier, and verify a review."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from uuid import UUID

from django.conf import settings
from django.contrib.auth import get_user_model
from django.db.models import Exists, OuterRef
from rest_framework import serializers

from inventory import supplier
from inventory.caches import INVENTORY
from inventory.models import OwnedItem, Review
from inventory.user_inventory import apply_snapshot, lock_inventory_version
from operations import Claim, DependencyError, NotReady, Refused, UnusableAnswer, operation
from operations.dependencies import Dependency
from sekali.crashpoints import crash_point

Payload = dict[str, Any]

#: Seconds until the next try when the snapshot changes faster than it can be fetched.
CHANGING_DELAY = 5.0

SUPPLIER = Dependency(
    "supplier",
    connect_timeout=supplier.CONNECT_TIMEOUT,
    total_timeout=max(supplier.CONNECT_TIMEOUT, settings.SUPPLIER_TIMEOUT),
    answers=(supplier.SupplierRefused,),
)


class SyncInput(serializers.Serializer[Any]):
    """No fields: the token identifies the user."""


def _inventory_is_unchanged(claim: Claim) -> bool:
    """Whether the inventory still has a version that the client accepts. Locks the inventory."""
    assert claim.precondition is not None
    return lock_inventory_version(_owner_of(claim)) in claim.precondition["versions"]


@operation(
    "inventory.sync",
    serializer=SyncInput,
    resource="inventory:user:{owner}",
    atomic=False,
    dependencies=(SUPPLIER.name,),
    precondition=_inventory_is_unchanged,
    invalidates=(INVENTORY.on(owner="{owner}"),),
)
def sync(claim: Claim, _payload: Payload) -> None:
    """Fetch the user's snapshot from the supplier and apply it if it is newer.

    The supplier identifies users by their user name. When two syncs overlap, the snapshot with
    the higher revision remains, and an older claim never overwrites a newer one.
    """
    owner = _owner_of(claim)
    user = get_user_model().objects.get(pk=owner).get_username()
    try:
        with calling_supplier():
            snapshot = supplier.fetch(user)
    except supplier.SupplierRefused as error:
        raise Refused("supplier_refused", str(error)) from error
    crash_point("sync.fetched")
    with claim.fenced():
        applied = apply_snapshot(owner, snapshot, epoch=claim.epoch)
        claim.finish(
            {"revision": snapshot.revision, "applied": applied, "items": len(snapshot.items)}
        )


# It shares a queue, so that workers which name their queues need no further one.
@operation("inventory.verify_review", queue="inventory.sync")
def verify_review(review_id: UUID) -> None:
    """Note on a review whether its author owns the product."""
    owned = OwnedItem.objects.filter(owner=OuterRef("owner"), sku=OuterRef("sku"))
    Review.objects.filter(pk=review_id).update(verified=Exists(owned))


@contextmanager
def calling_supplier() -> Iterator[None]:
    """Call the supplier under its circuit breaker, and translate its errors into Sekali's."""
    with SUPPLIER.call():
        try:
            yield
        except supplier.SupplierUnavailable as error:
            raise DependencyError(
                SUPPLIER.name, str(error), retry_after=error.retry_after
            ) from error
        except supplier.SupplierUnusable as error:
            raise UnusableAnswer(SUPPLIER.name, str(error)) from error
        except supplier.SnapshotChanging as error:
            raise NotReady(CHANGING_DELAY, str(error)) from error


def _owner_of(claim: Claim) -> int:
    assert claim.owner_id is not None, "Every sync has an owner."
    return int(claim.owner_id)
