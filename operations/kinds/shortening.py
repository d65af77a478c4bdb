"""Cuts the long lists and objects in a call's arguments, so that a page can show their start.

Long texts stay whole here. ``redaction`` cuts those, after it has found the secrets in them.
"""

from typing import Any

#: About so many characters of one argument are shown on a page.
SHOWN_LENGTH = 10_000
#: The payload, ``args`` and ``kwargs`` keep all their members if they have at most so many.
_FEW = 30
#: What each value counts for besides its text, since a page gives it an indented line.
_LINE = 8


def shortened(payload: Any, limit: int, depth: int = 0) -> Any:
    """Return a copy of a payload with about ``limit`` characters of each argument.

    A list that was cut ends with a note such as ``[cut; 50,000 items in all]``.
    """
    if depth > 1 or not isinstance(payload, dict | list) or len(payload) > _FEW:
        return _start_of(payload, limit)[0]
    if isinstance(payload, list):
        return [shortened(item, limit, depth + 1) for item in payload]
    return {name: shortened(item, limit, depth + 1) for name, item in payload.items()}


def _start_of(value: Any, room: int) -> tuple[Any, int]:
    """Return the start of a value, and how many characters are left after it."""
    room -= _LINE + (len(value) if isinstance(value, str) else 0)
    if not isinstance(value, dict | list):
        return value, room
    kept: dict[Any, Any] = {}
    for key, item in value.items() if isinstance(value, dict) else enumerate(value):
        # A pair stays together, because one half may tell that the other is a secret.
        if room <= 0 and len(value) > 2:
            kept["…"] = f"[cut; {len(value):,} items in all]"
            break
        kept[key], room = _start_of(item, room)
    return kept if isinstance(value, dict) else list(kept.values()), room
