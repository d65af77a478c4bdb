"""The validation, rate limit, error responses and OpenAPI description of reviews."""

from typing import Any

from drf_spectacular.utils import OpenApiResponse, extend_schema, extend_schema_view
from rest_framework import mixins, serializers, viewsets
from rest_framework.exceptions import Throttled, ValidationError
from rest_framework.request import Request
from rest_framework.response import Response

from inventory.models import Product, Review
from operations import NotAccepting, QuotaUsedUp
from operations.api.request_validation import body_of, refuse_query, validate
from operations.api.submit import not_accepting, quota_used_up
from operations.definitions.fields import TextField
from operations.http import rate_limits, schema
from operations.http.api_view import ApiView
from operations.http.authentication import owner_of
from operations.http.problem import MEDIA_TYPE

_PROBLEMS = {
    (status, MEDIA_TYPE): OpenApiResponse(schema.ProblemRepresentation, description=meaning)
    for status, meaning in {
        409: "The first request with this key is still running. Send it again.",
        422: "The key was used for another request.",
        429: "Too many reviews. Repeated requests still get their response.",
    }.items()
}


class ReviewSerializer(serializers.ModelSerializer[Review]):
    sku = TextField(max_length=64)
    text = TextField(max_length=2000)

    class Meta:
        model = Review
        fields = ("id", "sku", "text", "verified", "created_at")

    def validate_sku(self, sku: str) -> str:
        if not Product.objects.filter(sku=sku).exists():
            raise ValidationError("There is no such product.", "unknown")
        return sku


@extend_schema_view(
    retrieve=extend_schema(responses={200: ReviewSerializer, **schema.problems(401, 404, 429, 503)})
)
class ReviewViewSetBase(
    mixins.CreateModelMixin, mixins.RetrieveModelMixin, viewsets.GenericViewSet[Any], ApiView
):
    """Makes reviews behave like the shop's other endpoints. ``@idempotent`` needs none of this."""

    queryset: Any = Review.objects.none()
    lookup_value_converter = "uuid"

    @extend_schema(
        parameters=[schema.header("Idempotent-Replayed", "`true` for a repeat.", on=[201])],
        responses={201: ReviewSerializer, **schema.problems(400, 401, 413, 415, 503), **_PROBLEMS},
    )
    def create(self, request: Request, *_args: Any, **_kwargs: Any) -> Response:
        """Save a review, and start a call that checks whether its author owns the product."""
        # A throttle class would also reject duplicate requests, which never reach this method.
        if wait := rate_limits.count_write(owner_of(request), "inventory.verify_review"):
            raise Throttled(wait)
        refuse_query(request)
        serializer = ReviewSerializer(data=body_of(request))
        validate(serializer)
        try:
            self.perform_create(serializer)
        except NotAccepting as error:
            raise not_accepting(error) from error
        except QuotaUsedUp as error:
            raise quota_used_up(error) from error
        return Response(serializer.data, 201)
