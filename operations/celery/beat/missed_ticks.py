"""Lets a call that an operator makes by hand stand for a tick that beat has missed.

Otherwise the entry would stay overdue until its next tick, and invite a second run. Only Sekali's
record of the entry changes. Beat's own schedule stays as it is.
"""

import json
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from celery import schedules
from django.apps import apps

from operations.celery.beat import entries
from operations.celery.calls import arguments
from operations.celery.tasks import durability
from operations.models.node import BeatEntry
from operations.store.accepting import deployments


def record_catch_up(task: Any, args: Any, kwargs: Any, task_id: str) -> None:
    """Record this call as the last call of each overdue entry with its task and its arguments."""
    given, declared = _comparable(task, args, kwargs), dict(_entries_of(task))
    for entry in entries.entries() if given and declared else ():
        fields = declared.get(entry.name)
        if not (fields and entry.is_overdue):
            continue
        if _comparable(task, fields.get("args"), fields.get("kwargs")) == given:
            _record(entry, fields["schedule"], durability.app_of(task), task_id)


def _entries_of(task: Any) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the name and the fields of the task's entries. Those from the settings come last."""
    if apps.is_installed("django_celery_beat"):
        for row in entries.periodic_rows().filter(task=task.name)[: entries.MOST]:
            with suppress(AttributeError, ValueError):  # beat passes over a broken row too
                args, kwargs = json.loads(row.args or "[]"), json.loads(row.kwargs or "{}")
                yield row.name, {"args": args, "kwargs": kwargs, "schedule": row.schedule}
    for name, fields in entries.in_settings():
        if fields.get("task") == task.name:
            yield name, fields


def _comparable(task: Any, args: Any, kwargs: Any) -> str | None:
    """Return the arguments as JSON by name, so that ``bill(7)`` and ``bill(shop=7)`` are equal.

    Return None if the arguments don't fit the task's signature.
    """
    try:
        bound = arguments.parameters(task).bind(*args or (), **kwargs or {})
        bound.apply_defaults()
        return json.dumps(bound.arguments, sort_keys=True, default=repr)
    except TypeError:
        return None


def _record(entry: entries.Entry, schedule: Any, app: Any, task_id: str) -> None:
    now = datetime.now(UTC)
    call = {"last_at": now, "last_task_id": task_id, "error": ""}
    rows = BeatEntry.objects.filter(name=entry.name, deployment__in=["", *deployments.served()])
    if not rows.update(**call):  # an entry of django-celery-beat gets its row at its first call
        BeatEntry.objects.get_or_create(
            deployment=deployments.name(),
            app=app.main or "",
            name=entry.name,
            defaults={"task": entry.task, "schedule": entry.schedule, **call},
        )
    # Move the record's ``due_at`` to the entry's next run, unless it is NULL. Such a record is for
    # an entry of django-celery-beat, whose next run is computed from its last call.
    due_at = entries.next_run(schedules.maybe_schedule(schedule, app=app), now)
    rows.exclude(due_at=None).update(due_at=due_at)
