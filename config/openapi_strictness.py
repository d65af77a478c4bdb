"""Describes in the OpenAPI document what the API rejects."""

from typing import Any

from operations.http.schema import SOME_TEXT

_ANY_TEXT = r"^[^\u0000]*$"


def describe_strictness(result: dict[str, Any], **_: object) -> dict[str, Any]:
    """Add the API's strict rules to each request's schema, as a hook of drf-spectacular.

    The API rejects unknown members, the character NUL, and blank text where text is required.
    """
    for name, component in result["components"]["schemas"].items():
        if name.endswith("Request") and component["type"] == "object":
            component["additionalProperties"] = False
            for member in component.get("properties", {}).values():
                _describe_text(member)
                _describe_text(member.get("items", {}))
    return result


def _describe_text(member: dict[str, Any]) -> None:
    if member.get("type") == "string" and not {"enum", "format", "pattern"} & member.keys():
        is_required = member.get("minLength", 0) > 0
        member["pattern"] = SOME_TEXT if is_required else _ANY_TEXT
