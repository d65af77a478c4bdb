"""The REST endpoints, ``@idempotent`` for a project's views, and ``SubmitView``.

Start with ``urls`` for the endpoints, or with ``submit`` for ``SubmitView``. ``@idempotent`` is
only exported here, from ``operations.http.idempotency``.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from operations.api.submit import SubmitView
    from operations.http.idempotency.decorator import idempotent

__all__ = ["SubmitView", "idempotent"]

_HOMES = {
    "SubmitView": "operations.api.submit",
    "idempotent": "operations.http.idempotency.decorator",
}


def __getattr__(name: str) -> Any:
    # Import the exports lazily, because the system checks load this package in every project.
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(_HOMES[name]), name)
