"""Separates users' data from the structure in which Sekali and Celery store that data.

The erasure of a person's text searches only the data. Otherwise, erasing ``Celery`` or ``retries``
would empty every call. Only what is listed here counts as structure, so the value of an unknown
column or member is still searched.
"""

import json
import re
from contextlib import suppress
from typing import Any

from operations.formats.celery_kinds import CELERY_PREFIX
from operations.formats.stored_call import MEMBERS, REQUEST
from operations.models.stored_response import RECEIVED_PAGE
from operations.store.ending import dependency_names
from sekali import hidden_text
from sekali.type_markers import is_marker

#: Says which parts of a value are structure. ``None`` means the whole value. A dictionary describes
#: an object whose keys are all structure, and gives the shapes of its members. The value of an
#: unlisted member is users' data.
Shape = dict[str, "Shape"] | None


def _ours(*names: str) -> dict[str, Shape]:
    return dict.fromkeys(names)


#: Celery's headers and options. The ids are not listed, because a caller may choose them.
_OPTIONS: dict[str, Shape] = {
    **_ours("task", "lang", "origin", "reply_to", "delivery_info", "properties"),
    **_ours("queue", "exchange", "exchange_type", "routing_key", "serializer", "compression"),
    **_ours("sekali_quoted", "stamped_headers"),
    "sekali": {
        **_ours("queue", "app", "format", "loops_over", "order", "chosen", "personal"),
        **_ours("kind", "line", "deployment"),
        "options": _ours("exchange_type", "compression"),
        "packed": {},
    },
}
_SIGNATURE: dict[str, Shape] = {**_ours("task", "subtask_type"), "options": _OPTIONS}
#: The shape of a group, chain or chord. The keys of its ``kwargs``, such as ``header``, are
#: Celery's and not users' data.
_CANVAS: dict[str, Shape] = _SIGNATURE | {"kwargs": {}}
_PAYLOAD: dict[str, Shape] = {REQUEST: _OPTIONS}
_SELECTION = _ours("kind", "kinds", "queue", "state", "category", "dependency")
_AUDITED: dict[str, Shape] = {
    **_SELECTION,
    **_ours("action", "deployment"),
    "filter": _SELECTION,
    "selection": _SELECTION,
}

_COLUMNS: dict[str, dict[str, Shape]] = {
    "operation": {
        "error": _ours("type", "title", "category", "code"),
        "canvas": _ours("body"),
        "progress": {REQUEST: {}},
        "captured": {
            "(failure)": {"error": _ours("type", "title", "category", "code")},
            **_ours("(continues)"),
        },
        "waiting": _ours("for", "type"),
        "deferred_for": _ours("code", "backend", "stamp", "since"),
        "validated": _ours("of", "given"),
        "precondition": {},
    },
    "attempt": {
        "category": None,
        "details": {REQUEST: {"state": None, "error": _ours("exc_type", "exc_module")}},
    },
    "step": _ours("type"),
    "deadletter": {"headers": {"headers": _OPTIONS, "properties": _OPTIONS}},
    "lettergroup": _ours("category"),
    "replayrun": {"filter": _SELECTION, "selection": _SELECTION, "pause_cause": {"code": None}},
    "auditentry": {"action": None, "before": _AUDITED, "after": _AUDITED},
    "chord": {"state": None, "context": {}},
    "unreportedsuccess": {"report": _ours("hostname", "encoding", "follow_ups")},
    "storedschedule": {"overlap": None, "validated": _ours("of", "given"), "captured": {}},
    "notice": _ours("source"),
    "node": _ours("name", "queues", "pool", "abilities", "tasks"),
    "receipt": _ours("receiver", "line"),
    "ledgertotal": _ours("name", "labels"),
    "ledgerposition": _ours("ledger"),
}

#: Matches the structure inside a text: the prefix of a Celery task's ``kind``, and a traceback's
#: heading and frames, including their source lines.
_IN_TEXT = re.compile(
    rf"(?<![\w.+-]){CELERY_PREFIX}(?=[\w*])"
    r"|Traceback \(most recent call last\):"
    r'|^([ |]+)File "[^"\n]+", line \d+, in \S+(?:\n\1  .*)*',
    re.MULTILINE,
)


def data_in_column(table: str, column: str, value: Any) -> Any:
    """Return the users' data in a column's value. ``table`` is the model's name in lower case."""
    if isinstance(value, bytes) and value == RECEIVED_PAGE:
        return None
    # Treat a dependency's name or a refusal's code as users' data unless it looks like a name.
    # A stored row may hold a message there.
    match table, column, value:
        case (_, "dependency", str() as name) | ("ledgertotal", "labels", [_, _, _, name]):
            return None if dependency_names.name_in(name) else name
        case _, "error_type", str():
            is_type = table != "attempt" or hidden_text.is_code(value.replace("<locals>", ""))
            return None if is_type else value
    shapes = _COLUMNS.get(table, {})
    return _data_in(value, shapes[column]) if column in shapes else value


def data_in_object(members: dict[str, Any]) -> Any:
    """Return the keys and values of a JSON object that may be users' data.

    The structure of a stored call, a Celery signature or a type marker is left out. Those objects
    are recognized by their keys, since they may be anywhere, even in another call's arguments.
    """
    if members.keys() >= set(MEMBERS):
        return _data_in(members, _PAYLOAD)
    if members.keys() >= {"task", "args", "kwargs", "options"}:
        return _data_in(members, _CANVAS if members.get("subtask_type") else _SIGNATURE)
    if is_marker(members):
        return members["__value__"]
    return [*(key for key in members if not re.fullmatch(r"\$[a-z]+", key)), *members.values()]


def data_in_text(text: str) -> str:
    """Return a text without the parts that Sekali or Python has added to it."""
    return _IN_TEXT.sub(" ", text)


def parsed(text: str) -> Any:
    """Parse a JSON object, array or string, or return None. Floats are kept as strings."""
    with suppress(ValueError, RecursionError):
        if text.startswith(("{", "[", '"')):
            return json.loads(text, parse_float=str)
    return None


def _data_in(value: Any, shape: Shape) -> Any:
    if shape is None:
        return None
    members = parsed(value) if isinstance(value, str) else value
    if not isinstance(members, dict):
        return value
    for name, is_ours in (("code", hidden_text.is_code), ("dependency", dependency_names.name_in)):
        if name in shape and not is_ours(str(members.get(name, ""))):
            shape = {key: each for key, each in shape.items() if key != name}
    return [_data_in(each, shape[key]) if key in shape else each for key, each in members.items()]
