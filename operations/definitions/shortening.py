"""Cuts the long lists and objects in a call's arguments, so that a page can show their start.

Long texts stay whole here. ``redaction`` cuts those, after it has found the secrets in them.
"""

from typing import Any

#: The admin shows about this many characters of each argument.
SHOWN_LENGTH = 10_000
#: If the payload, ``args`` or ``kwargs`` has at most this many members, each member is shortened
#: separately. With more members, the whole list or dict is cut like a single argument.
_FEW = 30
#: The characters that each value adds to the length besides its text, since the admin shows each
#: value on an indented line.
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
    """Cut a list or dict to about ``room`` characters. Return it, and the unused characters."""
    room -= _LINE + (len(value) if isinstance(value, str) else 0)
    if not isinstance(value, dict | list):
        return value, room
    kept: dict[Any, Any] = {}
    for key, item in value.items() if isinstance(value, dict) else enumerate(value):
        # Never cut a pair, such as ["password", "abc"]: one half may show that the other is secret.
        if room <= 0 and len(value) > 2:
            kept["…"] = f"[cut; {len(value):,} items in all]"
            break
        kept[key], room = _start_of(item, room)
    return kept if isinstance(value, dict) else list(kept.values()), room
