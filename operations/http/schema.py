"""Parts of the OpenAPI document for any view: problems, headers, authentication."""

from typing import Any

from drf_spectacular.extensions import OpenApiAuthenticationExtension
from drf_spectacular.openapi import AutoSchema
from drf_spectacular.types import OpenApiTypes
from drf_spectacular.utils import OpenApiParameter, OpenApiResponse
from rest_framework import serializers

from operations.http.problem import MEDIA_TYPE

_MEANINGS = {
    400: "The request is malformed or not valid. Nothing was stored.",
    401: "There is no valid token.",
    403: "Your account does not have permission.",
    404: "It does not exist, or it belongs to another user.",
    409: "It is too late: the operation has begun, or the run has ended.",
    412: "The version has changed. Fetch the current one and decide again.",
    413: "The body is too large.",
    415: "The body is not JSON, or is compressed.",
    422: "The key was used for another request (see `operation_id`), or an amount is too large.",
    429: "Too many requests. Repeated requests still get their operation.",
    503: "Temporarily unavailable. Send the same request again.",
}


class ProblemRepresentation(serializers.Serializer[Any]):
    """RFC 9457. Programs compare ``type``, which never changes."""

    type = serializers.CharField()
    title = serializers.CharField()
    status = serializers.IntegerField()
    detail = serializers.CharField()
    request_id = serializers.CharField(required=False)

    def get_fields(self) -> dict[str, serializers.Field[Any, Any, Any, Any]]:
        # Add the field ``errors`` here, since a class attribute would clash with DRF's
        # ``Serializer.errors``.
        help_text = "By field, when the input is not valid."
        return {
            **super().get_fields(),
            "errors": serializers.DictField(required=False, help_text=help_text),
        }


def header(
    name: str,
    text: str,
    *,
    required: bool = False,
    on: list[int] | None = None,
    pattern: str = "",
) -> OpenApiParameter:
    """Describe a header of the request, or of the responses with the statuses in ``on``."""
    return OpenApiParameter(
        name,
        {"type": "string", "pattern": pattern} if pattern else OpenApiTypes.STR,
        OpenApiParameter.HEADER,
        required=required,
        description=text,
        response=on or False,
    )


def page_parameters(size: int, most: int) -> list[OpenApiParameter]:
    """Describe the parameters of a list with ``size`` rows on a page by default."""
    sizes = {"type": "integer", "minimum": 1, "maximum": most, "default": size}
    cursor = {"type": "string", "pattern": "^[A-Za-z0-9+/]+=*$"}
    return [
        OpenApiParameter("cursor", cursor, description="From `next` or `previous` of a page."),
        OpenApiParameter("page_size", sizes),
    ]


def text(longest: int | None) -> dict[str, Any]:
    """Return the schema of a non-blank string with at most ``longest`` characters."""
    return {"type": "string", "minLength": 1, "maxLength": longest, "pattern": SOME_TEXT}


SOME_TEXT = r"^[^\u0000]*[^\s\u0000][^\u0000]*$"


def key_header(name: str = "Idempotency-Key", *, required: bool) -> OpenApiParameter:
    return header(
        name,
        "Names the action. Send the same key each time you repeat the request, and a new key "
        "for a new action. 1 to 255 visible ASCII characters. One with a comma, a semicolon or a "
        "quote must be quoted.",
        required=required,
        pattern=r"^[!#-+\--:<-~]{1,255}$",
    )


IDEMPOTENCY_KEY = key_header(required=True)
IF_MATCH = header(
    "If-Match",
    "Do it only if this is still the version. `*` matches any version.",
    pattern=r'^(\*|"[0-9]+(-[a-z]+)?"(, "[0-9]+(-[a-z]+)?")*)$',
)
IF_NONE_MATCH = header("If-None-Match", "The ETag of the version that the client has.")
PREFER = header(
    "Prefer",
    "`wait=N`: respond when the operation ends, or after N seconds. The server may shorten or "
    "decline the wait; `Preference-Applied` reports what it granted.",
)
NOT_MODIFIED = OpenApiResponse(description="The client has the current version.")


def problems(*statuses: int) -> dict[tuple[int, str], OpenApiResponse]:
    """Return the error responses with these statuses, for ``extend_schema(responses=...)``."""
    return {
        (status, MEDIA_TYPE): OpenApiResponse(ProblemRepresentation, description=_MEANINGS[status])
        for status in statuses
    }


def etag_header(*statuses: int) -> OpenApiParameter:
    """Describe the ``ETag`` header of the responses with these statuses."""
    return header("ETag", "The version, in quotes.", on=list(statuses))


def etag_headers(*statuses: int) -> list[OpenApiParameter]:
    """Describe ``ETag`` and ``Retry-After`` for the responses that show a call."""
    text = "Seconds to wait before asking again, while the operation is open."
    return [etag_header(*statuses), header("Retry-After", text, on=list(statuses))]


class BearerScheme(OpenApiAuthenticationExtension):
    """Describes the authentication. drf-spectacular finds this class by itself."""

    target_class = "operations.http.authentication.BearerAuthentication"
    name = "bearer"

    def get_security_definition(self, _auto_schema: AutoSchema) -> dict[str, str]:
        return {"type": "http", "scheme": "bearer"}
