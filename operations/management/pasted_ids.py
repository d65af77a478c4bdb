"""Reads the ids that an operator has pasted into a command, singly or as a list."""

from collections import defaultdict
from collections.abc import Collection
from uuid import UUID

from django.db.models import Q
from django.db.models.fields.json import KT

from operations.models import Operation
from sekali.task_ids import operation_id_of, request_id_of


def split(text: str) -> list[str]:
    """Return the ids in a text that separates them with commas, blanks or line ends."""
    return text.replace(",", " ").split()


def calls_by_id(texts: Collection[str]) -> dict[str, set[UUID]]:
    """Return each task id in these texts, with the primary keys of its calls in any state.

    A caller may choose a task id that contains a separator. So a text is split only if no call has
    the whole text as its id. The text must also contain a UUID, or consist only of known ids, or a
    mistyped "order 7" would select the call "7".
    """
    found = _look_up({id for text in texts for id in (text, text.strip(), *split(text))})
    ids: list[str] = []
    for text in texts:
        whole, parts = text if found[text] else text.strip(), split(text)
        is_list = any(map(operation_id_of, parts)) or all(found[part] for part in parts)
        ids += parts if is_list and not found[whole] else [whole]
    return {id: found[id] for id in ids}


def _look_up(ids: set[str]) -> dict[str, set[UUID]]:
    keys = {id: key for id in ids if (key := operation_id_of(id))}
    # Repeat the index's condition, which PostgreSQL doesn't infer from a list of over 100 values.
    chosen = Q(request_id__in=[request_id_of(id) for id in ids]) & ~Q(request_id="")
    rows = Operation.objects.filter(Q(pk__in=keys.values()) | chosen).order_by()
    task_ids = dict(rows.values_list("pk", KT("payload__celery__id")))
    found = defaultdict(set, {id: {key} for id, key in keys.items() if key in task_ids})
    for key, task_id in task_ids.items():
        found[task_id].add(key)
    return found
