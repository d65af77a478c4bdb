"""Reads the name of a queue, an exchange or a dependency, however a project has written it."""

from enum import Enum
from typing import Any


def name_of(value: Any) -> Any:
    """Return the name of a queue or exchange object, or the value of an enumeration's member.

    A member has a ``name`` too, but stands for its value. Anything else is returned as it is.
    """
    if type(value) is str:
        return value
    if not isinstance(value, Enum):
        value = getattr(value, "name", value)
    return value.value if isinstance(value, Enum) else value
