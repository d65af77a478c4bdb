"""REST framework's names, imported on first use.

Importing it takes a third of Django's own start-up time, and only validation needs it. So a project
that has just Celery tasks, or handlers with plain parameters, never loads it. Write ``drf.empty``:
``from drf import empty`` would load it at once.
"""

from pkgutil import resolve_name
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from rest_framework import serializers as serializers  # noqa: PLC0414
    from rest_framework.exceptions import ParseError as ParseError  # noqa: PLC0414
    from rest_framework.exceptions import ValidationError as ValidationError  # noqa: PLC0414
    from rest_framework.fields import SkipField as SkipField  # noqa: PLC0414
    from rest_framework.fields import empty as empty  # noqa: PLC0414
    from rest_framework.fields import get_attribute as get_attribute  # noqa: PLC0414
    from rest_framework.request import Request as Request  # noqa: PLC0414
else:

    def __getattr__(name: str) -> object:
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return globals().setdefault(name, resolve_name(_HOMES[name]))


_HOMES = {
    "serializers": "rest_framework.serializers",
    "ParseError": "rest_framework.exceptions:ParseError",
    "ValidationError": "rest_framework.exceptions:ValidationError",
    "SkipField": "rest_framework.fields:SkipField",
    "empty": "rest_framework.fields:empty",
    "get_attribute": "rest_framework.fields:get_attribute",
    "Request": "rest_framework.request:Request",
}
