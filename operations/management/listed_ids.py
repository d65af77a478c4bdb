"""Finds the calls whose ids a command was given, separated by blanks, commas or lines."""

from collections import defaultdict
from collections.abc import Collection
from itertools import chain
from uuid import UUID

from django.core.management.base import CommandError
from django.db.models import Q
from django.db.models.fields.json import KT

from operations.definitions.pasted_lists import split_plainly
from operations.formats.task_ids import operation_id_of, request_id_of
from operations.models import Operation


def calls_by_id(texts: Collection[str]) -> dict[str, set[UUID]]:
    """Return each task id in these texts, with the primary keys of its calls in any state.

    A caller may choose a task id that contains a separator, so a call's whole id is not split.

    :raises CommandError: a text is empty, or a word is neither a UUID nor a stored call's task id
    """
    if not all(map(split_plainly, texts)):
        raise CommandError("--id: Enter a value, or leave it out.")
    found = _look_up({*texts, *chain(*map(split_plainly, texts))})
    ids = [id for text in texts for id in ([text] if found[text] else split_plainly(text))]
    for id in ids:
        if not (found[id] or operation_id_of(id)):
            raise CommandError(
                f"--id: {id[:50]!r} is not the id of a call. "
                "Enter only ids, separated by blanks, commas or lines."
            )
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
