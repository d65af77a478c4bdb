"""Points the shop's views at operations instead of Celery tasks.

The views are changed in place. A deployment may subclass them, or include their routes in its own
URLconf, and would then bypass any replacement.
"""

from uuid import UUID

from config.legacy import operations
from inventory import reviews, urls
from inventory.views import SyncView
from operations.api import SubmitView
from purchases import storefront
from purchases.webhook import StripeWebhook


class _ReviewOperation:
    """Takes a view's call of the task ``verify_review``, and stores a call of the operation."""

    using = operations.verify_review.using

    def apply_async(self, args: list[str], *, owner: int) -> None:
        (review_id,) = args
        self.using(owner=owner).enqueue(UUID(review_id))


def use_operation_for_reviews() -> None:
    for module in (reviews, storefront):
        vars(module)["verify_review"] = _ReviewOperation()


def use_no_tasks() -> None:
    """Use operations for the sync and Stripe's event, and leave the restock to ``legacy.urls``."""
    _use_operation(SyncView, "inventory.sync")
    _use_operation(StripeWebhook, "purchases.event")
    urls.urlpatterns[:] = [
        url for url in urls.urlpatterns if str(url.pattern) != "inventory/restock"
    ]


def _use_operation(view: type[SubmitView], name: str) -> None:
    view.kind, view.former_kinds, view.serializer_class = name, (), None
