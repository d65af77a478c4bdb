"""The operation that verifies a review. The Celery tasks are in ``inventory.tasks``."""

from uuid import UUID

from django.db.models import Exists, OuterRef

from inventory.caches import verified_reviews
from inventory.models import OwnedItem, Review
from inventory.supplier_dependency import SUPPLIER, calling_supplier  # noqa: F401  (their old path)
from operations import operation
from sekali.deprecated import aliases

__getattr__ = aliases(__name__)


# It shares a queue, so that workers which name their queues need no further one.
@operation("inventory.verify_review", queue="inventory.sync", invalidates=[verified_reviews.on()])
def verify_review(review_id: UUID) -> None:
    """Note on a review whether its author owns the product."""
    owned = OwnedItem.objects.filter(owner=OuterRef("owner"), sku=OuterRef("sku"))
    Review.objects.filter(pk=review_id).update(verified=Exists(owned))
