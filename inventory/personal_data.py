"""What inventories know about a person: show it, or erase it."""

from typing import Any

from inventory.caches import INVENTORY, verified_reviews
from inventory.models import OwnedItem, Review, Source


def erase(owner: int) -> None:
    """Remove a user's reviews and what the supplier has told. What was bought here stays."""
    Review.objects.filter(owner=owner).delete()
    OwnedItem.objects.filter(owner=owner, source=Source.SUPPLIER).delete()
    INVENTORY.invalidate(owner=owner)
    verified_reviews.invalidate()


def export(owner: int) -> list[dict[str, Any]]:
    """The pieces that a user owns."""
    items = OwnedItem.objects.filter(owner=owner).values("sku", "quantity", "source")
    return [dict(item) for item in items]


def export_reviews(owner: int) -> list[dict[str, Any]]:
    """The reviews of a user, oldest first."""
    reviews = Review.objects.filter(owner=owner).order_by("created_at")
    return [dict(each) for each in reviews.values("id", "sku", "text", "verified", "created_at")]
