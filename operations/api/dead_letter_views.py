"""The staff endpoints that show dead letters, individually or grouped by cause."""

from typing import Any
from urllib.parse import urlencode

from django import forms
from drf_spectacular.utils import OpenApiParameter, extend_schema, extend_schema_field
from rest_framework import serializers
from rest_framework.exceptions import ErrorDetail, ValidationError
from rest_framework.request import Request
from rest_framework.response import Response

from operations.api.operator_access import MaySeeLetters, StaffView
from operations.api.request_validation import refuse_query
from operations.definitions.fields import TextField
from operations.formats.choices import LetterState
from operations.http import schema
from operations.http.problem import ApiProblem
from operations.models import DeadLetter
from operations.operators.bulk_actions import letter_filter
from operations.operators.bulk_actions.filter_fields import InvalidFilter, single_values
from operations.operators.bulk_actions.letter_filter import FilterForm, LetterFilter
from operations.operators.dead_letters import access, groups, retried_arguments
from operations.operators.dead_letters.representation import (
    GroupRepresentation,
    LetterDetails,
    LetterSummary,
)

#: The number of rows on one page of a list.
PAGE_SIZE = 100


def _schema_of(field: forms.Field) -> dict[str, Any]:
    match field:
        case forms.ChoiceField():
            known = [value for value, _ in field.choices if value]  # type: ignore[misc, union-attr]
            return {"type": "string", "enum": known}
        case forms.DateTimeField():
            return {"type": "string", "format": "date-time"}
        case letter_filter.Ids():
            return {"type": "string", "pattern": letter_filter.IDS}
        case _:
            assert isinstance(field, forms.CharField)
            return schema.text(field.max_length)


FILTER_SCHEMAS = {name: _schema_of(field) for name, field in FilterForm.base_fields.items()}
FILTER_PARAMETERS = [
    OpenApiParameter(name, FILTER_SCHEMAS[name], description=str(field.help_text))
    for name, field in FilterForm.base_fields.items()
]


@extend_schema_field(
    {
        "type": "object",
        "properties": {**FILTER_SCHEMAS, "state": {"type": "string", "enum": [LetterState.OPEN]}},
        "additionalProperties": False,
    }
)
class FilterField(serializers.DictField):
    """The filter of a decision, which is about open dead letters only."""

    child = TextField()


class LetterPage(serializers.Serializer[Any]):
    results = LetterSummary(many=True)
    next = serializers.URLField(allow_null=True, help_text="The next page, with older entries.")


class LetterList(StaffView):
    """Dead letters, newest first."""

    permission_classes = (MaySeeLetters,)

    @extend_schema(
        operation_id="dead_letters_list",
        tags=["operators"],
        parameters=[
            *FILTER_PARAMETERS,
            OpenApiParameter(
                "before",
                {"type": "integer", "minimum": 0, "maximum": letter_filter.LARGEST_ID},
                description="Only entries older than this one.",
            ),
        ],
        responses={200: LetterPage, **schema.problems(400, 401, 403, 429, 503)},
    )
    def get(self, request: Request) -> Response:
        letters = filter_of(request, besides={"before"})
        found = LetterSummary.rows(letters.letters()).order_by("-pk")
        if before := request.query_params.get("before"):
            found = found.filter(pk__lt=_whole(before))
        page = list(found[: PAGE_SIZE + 1])
        link = None
        if len(page) > PAGE_SIZE:
            query = urlencode({**letters.as_query(), "before": page[PAGE_SIZE - 1].pk})
            link = request.build_absolute_uri(f"{request.path}?{query}")
        rows = LetterSummary.listed(page[:PAGE_SIZE])
        return Response({"results": rows, "next": link})


class LetterDetail(StaffView):
    """One dead letter with payload, traceback and attempts."""

    permission_classes = (MaySeeLetters,)

    @extend_schema(
        operation_id="dead_letters_retrieve",
        tags=["operators"],
        responses={200: LetterDetails, **schema.problems(400, 401, 403, 404, 429, 503)},
    )
    def get(self, request: Request, id: int) -> Response:
        refuse_query(request)
        known = DeadLetter.objects.select_related("operation__owner", "operation__record")
        letter = known.filter(pk=id).first()
        if letter is None:
            raise ApiProblem(404, "not_found", f"There is no dead letter {id}.")
        retried_arguments.load(letter)
        sensitive = request.user.has_perm(access.VIEW_SENSITIVE)
        return Response(LetterDetails(letter, context={"sensitive": sensitive}).data)


class GroupList(StaffView):
    """The hundred causes with the most open dead letters."""

    permission_classes = (MaySeeLetters,)

    @extend_schema(
        operation_id="dead_letter_groups_list",
        tags=["operators"],
        responses={
            200: GroupRepresentation(many=True),
            **schema.problems(400, 401, 403, 429, 503),
        },
    )
    def get(self, request: Request) -> Response:
        refuse_query(request)
        return Response(GroupRepresentation(groups.largest(PAGE_SIZE), many=True).data)


def filter_of(request: Request, *, besides: set[str]) -> LetterFilter:
    """Read the filter from the query.

    :param besides: other parameters that the endpoint has
    :raises ValidationError: a value is not valid, or the endpoint has no such parameter
    """
    try:
        return valid_filter(single_values(request.query_params, besides=besides))
    except InvalidFilter as error:
        raise ValidationError(dict(error.errors)) from error


def valid_filter(values: dict[str, str]) -> LetterFilter:
    """Parse and validate a filter of dead letters.

    :raises ValidationError: a value is empty or not valid, or there is no such filter
    """
    try:
        letters = letter_filter.parse(values)
        letters.letters()  # raises if the filter would compare the arguments of too many calls
    except InvalidFilter as error:
        raise ValidationError(dict(error.errors)) from error
    return letters


def _whole(text: str) -> int:
    # Check the length before ``int()``, which raises for a number with thousands of digits.
    is_number = text.isascii() and text.isdecimal() and len(text) < 20
    if not is_number or int(text) > letter_filter.LARGEST_ID:
        raise ValidationError({"before": [ErrorDetail("Use the URL in 'next'.")]})
    return int(text)
