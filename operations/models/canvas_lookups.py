"""Conditions on ``Operation.canvas``, spelled so that they use its indexes."""

from django.db.models import Q, TextField
from django.db.models.fields.json import KeyTextTransform
from django.db.models.functions import Cast
from django.db.models.lookups import Exact


def in_canvas(id: str) -> Q:
    """Return the condition for the calls of a canvas.

    A canvas has the id of its root task, or of the group with which it begins.
    """
    return _has("id", id)


def in_group(id: str) -> Q:
    return _has("group", id)


def children_of(task_id: str, canvas: str) -> Q:
    return in_canvas(canvas) & _has("parent", task_id)


def _has(member: str, id: str) -> Q:
    return Q(Exact(Cast(KeyTextTransform(member, "canvas"), TextField()), id), canvas__isnull=False)
