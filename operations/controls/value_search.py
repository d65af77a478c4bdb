"""Looks for a whole value, at any depth, in what viewers see of payloads.

PostgreSQL finds the payloads that contain it. The rule that hides values then decides, so that a
match never reveals one.
"""

import json
import re
import uuid
from contextlib import suppress
from typing import Any

from django.db.models import BooleanField, QuerySet
from django.db.models.expressions import RawSQL

from operations.controls.kind_names import is_task
from operations.kinds.invocation import for_viewers
from operations.observability.redaction import HIDDEN

#: A task's arguments are one JSON text if PostgreSQL cannot store them as they are.
_IN_CALL = (
    "strict $ ? (exists(@.args.** ? ({same})) || exists(@.kwargs.** ? ({same})) "
    '|| @.args like_regex {part} flag "q" || @.kwargs like_regex {part} flag "q")'
)


def containing(
    rows: QuerySet[Any], text: str, *, of_tasks: bool, limit: int = 0
) -> list[uuid.UUID]:
    """The ids of those operations that show this value, newest first. It reads all ``rows``.

    :param limit: stop after so many; 0: find all
    """
    rows = rows.filter(holding(text, of_tasks=of_tasks))
    candidates = sorted(rows.order_by().values_list("pk", flat=True), reverse=True)
    wanted, found = [json.loads(literal) for literal in _readings(text)], []
    for start in range(0, len(candidates), 200):  # payloads may be large
        some = rows.model.objects.filter(pk__in=candidates[start : start + 200]).order_by("-pk")
        found += [
            id
            for id, kind, payload in some.values_list("pk", "kind", "payload")
            if _has(_searched(kind, payload), wanted)
        ]
        if limit and len(found) >= limit:
            return found[:limit]
    return found


def holding(text: str, *, of_tasks: bool) -> RawSQL:
    """The condition that a payload may have this value, whether it is hidden or not."""
    same = " || ".join(f"@ == {literal}" for literal in _readings(text))
    part = json.dumps(json.dumps(text)[1:-1])
    return at(_IN_CALL.format(same=same, part=part) if of_tasks else f"strict $.** ? ({same})")


def at(path: str) -> RawSQL:
    """The condition that a payload has something at this JSON path."""
    return RawSQL("operations_operation.payload @? %s::jsonpath", (path,), BooleanField())


def _readings(text: str) -> list[str]:
    """The JSON values that a person may mean."""
    values = [json.dumps(text)]
    if re.fullmatch(r"-?(0|[1-9][0-9]{0,999})(\.[0-9]{1,999})?|true|false", text):
        values.append(text)
    with suppress(ValueError):
        values.append(json.dumps(uuid.UUID(text).hex))  # as Celery stores a UUID
    return values


def _searched(kind: str, payload: dict[str, Any]) -> Any:
    shown = for_viewers(kind, payload)
    return [shown.get("args"), shown.get("kwargs")] if is_task(kind) else shown


def _has(data: Any, wanted: list[Any]) -> bool:
    if isinstance(data, dict | list):
        return any(
            _has(item, wanted) for item in (data.values() if isinstance(data, dict) else data)
        )
    return data != HIDDEN and any(
        data == value and isinstance(data, bool) == isinstance(value, bool) for value in wanted
    )
