"""The task that a call of ``map()``, ``starmap()`` or ``chunks()`` is for.

Celery sends these as calls of tasks of its own, which run the project's task in a loop. Whatever
an operator says about that task, in a pause or in a filter, holds for its loops too.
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

from sekali import celery_kinds
from sekali.celery_kinds import CELERY_PREFIX
from sekali.stored_call import LOOP_PATHS

#: ``chunks()`` sends calls of ``celery.starmap``, or one of ``celery.chunks`` which sends those.
KINDS = tuple(f"{CELERY_PREFIX}celery.{name}" for name in ("map", "starmap", "chunks"))

_NAMES = ", ".join(f"o.payload #>> '{{{','.join(path)}}}'" for path in LOOP_PATHS)
#: SQL for the kind that ``o`` runs in its loop. It is NULL for any other call, whose payload it
#: does not read.
INNER_KIND = f"CASE WHEN o.kind IN {KINDS} THEN '{CELERY_PREFIX}' || COALESCE({_NAMES}) END"


def inner_kind(kind: str, payload: Any) -> str:
    """The kind that a call runs in its loop; empty if it is no loop."""
    for path in LOOP_PATHS if kind in KINDS else ():
        with suppress(LookupError, TypeError):
            return f"{CELERY_PREFIX}{reduce(getitem, path, payload)}"
    return ""


def over(kinds: Iterable[str]) -> Q:
    """The condition for the operations that run one of these kinds in their loop."""
    names = [celery_kinds.task_name(kind) for kind in kinds if celery_kinds.is_task(kind)]
    places = (KT("__".join(("payload", *path))) for path in LOOP_PATHS)
    return Q(In(Coalesce(*places, output_field=TextField()), names), kind__in=KINDS)
