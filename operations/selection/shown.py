"""A run's filter and its notes, for a person from whom text may be hidden."""

import re
from typing import Any

from operations.states import dependency_names
from sekali import hidden_text


def shown_filter(stored: Any) -> Any:
    """Return a run's ``filter`` or ``selection`` without the texts that an operator has typed."""
    if not isinstance(stored, dict):
        return stored
    return {name: _shown(name, value) for name, value in stored.items()}


def _shown(name: str, value: Any) -> Any:
    match name, value:
        case "text" | "error", str():
            return hidden_text.message(value)
        case "dependency", str():
            return dependency_names.shown(value, hidden_text.message)
        case "where", str():
            argument, equals, text = value.partition("=")
            return f"{argument}{equals}{hidden_text.printed(text)}"
        case "where", list():
            return [[argument, hidden_text.printed(text)] for argument, text in value]
    return value


def shown_note(note: str) -> str:
    """Return why an item is skipped, without the error or the argument that this may quote."""
    return re.sub(
        r"(?s)(: | with primary key )(.*)", lambda m: m[1] + hidden_text.message(m[2]), note
    )
