"""The API of reviews: an ordinary ViewSet that saves a row and calls a Celery task."""

from django.db import transaction
from django.db.models import QuerySet
from rest_framework.serializers import BaseSerializer

from inventory.models import Review
from inventory.review_base import ReviewSerializer, ReviewViewSetBase
from inventory.tasks import verify_review
from operations.api import idempotent


@idempotent(atomic=True)  # a request with a known Idempotency-Key gets the first response
class ReviewViewSet(ReviewViewSetBase):
    """A review as its author sees it."""

    serializer_class = ReviewSerializer

    def get_queryset(self) -> QuerySet[Review]:
        return Review.objects.filter(owner=self.request.user.pk)

    @transaction.atomic  # the review and its call commit together, even without a key
    def perform_create(self, serializer: BaseSerializer[Review]) -> None:
        review = serializer.save(owner_id=self.request.user.pk)
        # Like delay(), but the author can follow the call, and it counts towards their quota.
        verify_review.apply_async([str(review.pk)], owner=review.owner_id)
