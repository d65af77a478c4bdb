"""How the OpenAPI document describes a ``SubmitView``."""

from typing import Any

from drf_spectacular.extensions import OpenApiSerializerFieldExtension
from drf_spectacular.openapi import AutoSchema
from drf_spectacular.plumbing import ResolvedComponent
from drf_spectacular.settings import spectacular_settings
from drf_spectacular.utils import OpenApiResponse

from operations.api.operation_representation import OperationRepresentation
from operations.api.preconditions import ExpectedVersion
from operations.definitions.own_serializers import ParameterField
from operations.definitions.serializer_fields import shape_of
from operations.engine.definitions.batch import BatchSignature
from operations.formats import celery_kinds
from operations.http.schema import IDEMPOTENCY_KEY, IF_MATCH, PREFER, etag_headers, header, problems

_PARAMETERS = (
    PREFER,
    header("Location", "Where to read the status.", on=[200, 202]),
    header("Idempotent-Replayed", "`true` if the key has been used before.", on=[200, 202]),
    *etag_headers(200, 202),
)


class SubmitSchema(AutoSchema):
    """Describes a ``SubmitView``. Its serializer gives the request, and the responses are fixed."""

    view: Any  # a ``SubmitView``, whose module imports this one

    def get_tags(self) -> list[str]:
        return [celery_kinds.task_name(self.view.get_kind().name).partition(".")[0]]

    def get_override_parameters(self) -> Any:
        has_own_key = sum("get_idempotency_key" in vars(cls) for cls in type(self.view).__mro__) > 1
        parameters = list(_PARAMETERS) if has_own_key else [IDEMPOTENCY_KEY, *_PARAMETERS]
        return [*parameters, IF_MATCH] if self.view.has_version else parameters

    def get_request_serializer(self) -> Any:
        kind = self.view.get_kind()
        if isinstance(kind.signature, BatchSignature) and kind.signature.item_fields is not None:
            item = ParameterSchema(ParameterField(kind.signature.item))  # type: ignore[no-untyped-call]
            return {"application/json": item.map_serializer_field(self, "request")}
        serializer = self.view.serializer_of_kind()
        # Leave URL parameters out of the body. Find them in the URL pattern, because DRF's path has
        # {id} for a parameter named pk.
        in_url: set[Any] = {
            name
            for name in shape_of(serializer).fields
            if f"<{name}>" in self.path_regex or f":{name}>" in self.path_regex
        }
        if not (in_url or self.view.has_version):
            return serializer

        def get_fields(made: Any) -> dict[str, Any]:
            fields = {n: f for n, f in serializer.get_fields(made).items() if n not in in_url}
            return fields | (ExpectedVersion().get_fields() if self.view.has_version else {})

        name = serializer.__name__ + ("WithVersion" if self.view.has_version else "Body")
        return type(name, (serializer,), {"__doc__": serializer.__doc__, "get_fields": get_fields})

    def get_response_serializers(self) -> Any:
        may_change = (412,) if self.view.has_version else ()
        return {
            202: OpenApiResponse(
                OperationRepresentation, description="Accepted, or a replay that is still open."
            ),
            200: OpenApiResponse(
                OperationRepresentation, description="A replay of an operation that has ended."
            ),
            **problems(400, 401, *may_change, 413, 415, 422, 429, 503),
        }


class ParameterSchema(OpenApiSerializerFieldExtension):
    """Describes a handler's parameter by its annotation."""

    target_class = ParameterField

    def map_serializer_field(self, auto_schema: AutoSchema, _direction: Any) -> Any:
        annotation = self.target.annotation
        if annotation.model is not None:
            return {"oneOf": [{"type": "integer"}, {"type": "string"}]}
        schema = annotation.adapter.json_schema(ref_template="#/components/schemas/{model}Value")
        for name, part in schema.get("$defs", {}).items():
            named = f"{name}Value"  # the suffix avoids a clash with a serializer's name
            component = ResolvedComponent(named, ResolvedComponent.SCHEMA, _dialect(part), named)
            auto_schema.registry.register_on_missing(component)
        return _dialect(schema["prefixItems"][0])


def _dialect(schema: Any) -> Any:
    """Convert Pydantic's OpenAPI 3.1 schema to 3.0, if drf-spectacular uses that, its default."""
    if not isinstance(schema, dict) or not spectacular_settings.OAS_VERSION.startswith("3.0"):
        return schema
    made: dict[str, Any] = {}
    for key, value in schema.items():
        if key == "properties":
            made[key] = {name: _dialect(inner) for name, inner in value.items()}
        elif key in ("anyOf", "oneOf", "allOf"):
            made[key] = [_dialect(inner) for inner in value]
        elif key == "prefixItems":
            made["items"] = _dialect({"anyOf": value})
        elif key == "const":
            made["enum"] = [value]
        elif key in ("exclusiveMinimum", "exclusiveMaximum"):
            made |= {key: True, key.removeprefix("exclusive").lower(): value}
        elif (key, value) == ("type", "null"):
            made |= {"nullable": True, "enum": [None]}
        elif key != "propertyNames":
            made[key] = _dialect(value) if key in ("items", "additionalProperties") else value
    return made
