"""Hides users' text in a bulk action's filter and notes, where ``SEKALI_HIDE_TEXT`` applies."""

import re
from typing import Any

from operations.store.ending import dependency_names
from sekali import hidden_text


def shown_filter(stored: Any) -> Any:
    """Return a bulk action's ``filter`` or ``selection``, hiding typed text where required."""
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
    """Return a reason for skipping a call, hiding any quoted error or argument where required."""
    return re.sub(
        r"(?s)(: | with primary key )(.*)", lambda m: m[1] + hidden_text.message(m[2]), note
    )
