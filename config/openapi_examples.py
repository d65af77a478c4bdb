"""Examples in the OpenAPI document, which succeed with the data of ``manage.py demo``."""

from typing import Any

#: The body of each endpoint. Swagger UI would otherwise invent a value for every optional member.
_BODIES: dict[str, dict[str, Any]] = {
    "inventory_restock_create": {"sku": "sku-scarce", "up_to": 20},
    "inventory_sync_create": {},
    "kinds_change": {"paused": False, "reason": "The gateway is back."},
    "operations_cancel": {},
    "purchases_create": {"sku": "sku-1", "quantity": 1, "payment_method": "pm_card_visa"},
    "replay_runs_change": {"paused": True},
    "replay_runs_start": {"action": "replay", "filter": {}, "reason": "The gateway is back."},
    "reviews_create": {"sku": "sku-1", "text": "It works well."},
}
_IN_PATH = {"kind": "purchases.purchase", "sku": "sku-1"}


def add_examples(result: dict[str, Any], **_: object) -> dict[str, Any]:
    """Add examples of bodies, idempotency keys and paths. A hook of drf-spectacular."""
    for path in result["paths"].values():
        for endpoint in path.values():
            name = endpoint["operationId"]
            if name in _BODIES:
                endpoint["requestBody"]["content"]["application/json"]["example"] = _BODIES[name]
            for parameter in endpoint.get("parameters", ()):
                if parameter["name"] == "Idempotency-Key":
                    parameter["example"] = f"{name}-1"
                elif parameter["in"] == "path" and parameter["name"] in _IN_PATH:
                    parameter["example"] = _IN_PATH[parameter["name"]]
    return result
