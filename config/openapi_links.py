"""Links in the OpenAPI document: which endpoints take an id that is in an answer."""

from typing import Any

#: By the schema of the answer: the operation, its parameter, and where the answer has the value.
_LINKS = {
    "OperationRepresentation": (
        ("operations_retrieve", "id", "/id"),
        ("operations_cancel", "id", "/id"),
    ),
    "Review": (("reviews_retrieve", "id", "/id"),),
    "RunRepresentation": (
        ("replay_runs_retrieve", "id", "/id"),
        ("replay_runs_change", "id", "/id"),
    ),
}


def add_links(result: dict[str, Any], **_: object) -> dict[str, Any]:
    """Add the links to all answers. A hook of drf-spectacular."""
    for path in result["paths"].values():
        for endpoint in path.values():
            for response in endpoint["responses"].values():
                if links := _links_of(response):
                    response["links"] = links
    return result


def _links_of(response: dict[str, Any]) -> dict[str, Any]:
    schema = response.get("content", {}).get("application/json", {}).get("schema", {})
    name = schema.get("$ref", "").rpartition("/")[2]
    return {
        operation: {
            "operationId": operation,
            "parameters": {parameter: f"$response.body#{pointer}"},
        }
        for operation, parameter, pointer in _LINKS.get(name, ())
    }
