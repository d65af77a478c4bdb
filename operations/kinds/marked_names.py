"""Converts between the two spellings of a name that contains a UUID, a decimal or a date.

A task's argument of such a type is stored with kombu's marker. A name has the value's text:
``day:2026-03-01``. A stored call's resource may have the marker instead:
``day:{'__type__': 'date', '__value__': '2026-03-01'}``. Both names mean the same resource.
"""

import ast
import re
from itertools import product
from typing import Any

from operations.database import fetch_one
from sekali.type_markers import is_marker, with_types

_DATE = r"\d{4}-\d\d-\d\d"
_TIME = r"\d\d:\d\d:\d\d(?:\.\d{6})?(?:[+-]\d\d:\d\d(?!:\d\d))?"
#: The text of each type, by the type's name in a marker.
_TEXTS = {
    "uuid": r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}",
    "datetime": f"{_DATE} {_TIME}",
    "date": _DATE,
    "time": _TIME,
    "decimal": r"(?:(?<!\w)-)?\d+(?:\.\d+)?(?:E[+-]\d+)?",
}
_TEXT = re.compile("|".join(f"(?P<{name}>{pattern})" for name, pattern in _TEXTS.items()))
_MARKER = re.compile(r"\{'__type__': '\w+', '__value__': (?:\{'hex': '\w+'\}|'[\w.:+-]*')\}")
#: How many values of one name are tried in both spellings. Each value doubles the spellings.
_MOST_VALUES = 6

#: ``ORDER BY`` with ``LIMIT`` keeps the planner on the index.
_FIRST_IN_USE = """
SELECT name FROM unnest(%(names)s::text[]) WITH ORDINALITY AS names (name, place),
    unnest(%(states)s::text[]) AS states (wanted), LATERAL (
        SELECT FROM operations_operation
        WHERE resource = name AND resource <> '' AND state = wanted
          AND (state IN ('pending', 'running') OR state = 'dead')
        ORDER BY seq LIMIT 1
    ) AS found
ORDER BY place LIMIT 1
"""


def as_text(value: Any) -> Any:
    """Replace the marked values in JSON data by their ``str()``, which ``@leased`` uses too."""
    if isinstance(value, list):
        return [as_text(item) for item in value]
    if not isinstance(value, dict):
        return value
    if is_marker(value) and str(value["__type__"]) in _TEXTS:
        return str(with_types(value))
    return {name: as_text(item) for name, item in value.items()}


def unmarked(name: str) -> str:
    """Return the name without markers. It is the key of the lease that both spellings share."""
    return _MARKER.sub(lambda found: str(as_text(ast.literal_eval(found[0]))), name)


def spellings(name: str, *, whole_numbers: bool) -> list[str]:
    """Return the name, and then each marked name that may stand for it.

    :param whole_numbers: whether ``7`` may be the text of a decimal
    """
    found = [each for each in _TEXT.finditer(name) if whole_numbers or not each[0].isdigit()]
    longest = sorted(found, key=lambda each: -len(each[0]))[:_MOST_VALUES]
    parts, end = [], 0
    for each in sorted(longest, key=re.Match.start):
        parts += [[name[end : each.start()]], [each[0], _marker(each)]]
        end = each.end()
    return ["".join(choice) for choice in product(*parts, [name[end:]])]


def _marker(text: re.Match[str]) -> str:
    is_uuid = text.lastgroup == "uuid"
    value = {"hex": text[0].replace("-", "")} if is_uuid else text[0].replace(" ", "T")
    return str({"__type__": text.lastgroup, "__value__": value})


def first_in_use(names: list[str], *, counts_dead: bool) -> str | None:
    """Return the first of these resources that has a waiting or running call."""
    states = ["pending", "running", *(["dead"] if counts_dead else [])]
    row = fetch_one(_FIRST_IN_USE, {"names": names, "states": states})
    return row["name"] if row else None
