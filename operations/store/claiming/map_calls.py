"""Finds the task that a call of ``map()``, ``starmap()`` or ``chunks()`` runs.

Celery sends these as calls of its built-in tasks, which run the project's task in a loop. An
operator's pause or filter for the project's task applies to those calls too.
"""

from collections.abc import Iterable
from contextlib import suppress
from functools import reduce
from operator import getitem
from typing import Any

from django.db.models import Q, TextField
from django.db.models.fields.json import KT
from django.db.models.functions import Coalesce
from django.db.models.lookups import In

from operations.definitions import Kind, registry
from operations.formats import celery_kinds
from operations.formats.celery_kinds import CELERY_PREFIX
from operations.formats.stored_call import LOOP_PATHS

#: Celery's built-in tasks that loop. ``chunks()`` sends calls of ``celery.starmap``, either
#: directly or through one call of ``celery.chunks``.
KINDS = tuple(f"{CELERY_PREFIX}celery.{name}" for name in ("map", "starmap", "chunks"))

_NAMES = ", ".join(f"o.payload #>> '{{{','.join(path)}}}'" for path in LOOP_PATHS)
#: SQL for the ``kind`` of the task that the call ``o`` runs in a loop. For any other call the value
#: is NULL, and the payload is not read.
INNER_KIND = f"CASE WHEN o.kind IN {KINDS} THEN '{CELERY_PREFIX}' || COALESCE({_NAMES}) END"
_PLACES = [KT("__".join(("payload", *path))) for path in LOOP_PATHS]
#: A query expression for the name of the task that a call of one of ``KINDS`` runs.
INNER_NAME = Coalesce(*_PLACES, output_field=TextField())


def inner_kind(kind: str, payload: Any) -> str:
    """Return the ``kind`` of the task that a call runs in a loop, or "" for any other call."""
    for path in LOOP_PATHS if kind in KINDS else ():
        with suppress(LookupError, TypeError):
            return f"{CELERY_PREFIX}{reduce(getitem, path, payload)}"
    return ""


def deciding_reruns(kind: Kind, payload: Any) -> Kind:
    """Return the task whose ``rerun_lost`` applies to a call: for a loop, the task that it runs.

    That task's ``acks_late`` doesn't count, since Celery acknowledges the loop's message.
    """
    inner = registry.find(name) if (name := inner_kind(kind.name, payload)) else None
    return inner if inner and inner.task and not inner.task.relies_on_acks_late else kind


def over(kinds: Iterable[str]) -> Q:
    """Return the condition for the calls that run one of these tasks in a loop."""
    names = [celery_kinds.task_name(kind) for kind in kinds if celery_kinds.is_task(kind)]
    return Q(In(INNER_NAME, names), kind__in=KINDS)
