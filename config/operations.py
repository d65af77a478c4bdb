"""Runs stored calls of the review, the sync and Stripe's event that are operations, not tasks.

No view stores such a call, but a database may hold some, and their dead letters can be replayed. A
new project needs no such module.
"""

from typing import Any
from uuid import UUID

from rest_framework import serializers

from inventory.caches import INVENTORY, verified_reviews
from inventory.models import Review
from inventory.models.review import author_owns_product
from inventory.supplier_dependency import SUPPLIER, fetch_snapshot
from inventory.user_inventory import apply_snapshot, lock_inventory_version
from operations import Claim, operation
from purchases.drifts import Counts
from purchases.gateway_dependency import PAYMENTS
from purchases.reconciliation.events import EventInput, wake_and_compare


# It shares a queue, so that workers which name their queues need no further one.
@operation("inventory.verify_review", queue="inventory.sync", invalidates=[verified_reviews.on()])
def verify_review(review_id: UUID) -> None:
    """Note on a review whether its author owns the product."""
    Review.objects.filter(pk=review_id).update(verified=author_owns_product())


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
def sync(claim: Claim, _payload: dict[str, Any]) -> None:
    """Fetch the user's snapshot from the supplier and apply it if it is newer."""
    owner = _owner_of(claim)
    snapshot = fetch_snapshot(owner)
    with claim.fenced():
        applied = apply_snapshot(owner, snapshot, epoch=claim.epoch)
        claim.finish(
            {"revision": snapshot.revision, "applied": applied, "items": len(snapshot.items)}
        )


def _owner_of(claim: Claim) -> int:
    assert claim.owner_id is not None, "Every sync has an owner."
    return int(claim.owner_id)


@operation(
    "purchases.event",
    serializer=EventInput,
    queue="purchases.purchase",
    atomic=False,
    critical=True,
    dependencies=(PAYMENTS.name,),
)
def compare_charge(_claim: Claim, payload: dict[str, Any]) -> Counts:
    """Wake the purchase if it waits, and repair or report what is wrong. Safe to run again."""
    return wake_and_compare(payload["type"], payload["charge"])
