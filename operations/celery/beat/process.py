"""Lists beat among the nodes, records its calls, and lets it dispatch in its turn.

So a call that becomes due reaches its queue also while the workers are scaled to zero. Beat's own
thread only takes notes, and never waits for the database because of them.
"""

import atexit
from collections.abc import Callable
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

from celery import beat
from django.db import connection

from operations.celery.beat.entries import describe, next_run
from operations.celery.tasks import declaration, selection
from operations.database import Row, execute
from operations.dispatch.presence import Presence, in_background, name_for
from operations.dispatch.turns import take_turns
from operations.models import Node
from operations.observability import logs
from operations.states import deployments

log = logs.get_logger(__name__)

#: An entry that can vanish while beat runs is forgotten after this time without a call.
REMEMBERED = timedelta(days=35)

_RECORD = """
INSERT INTO operations_beatentry AS old
    (deployment, app, name, task, schedule, due_at, last_at, last_task_id, error)
VALUES (%(deployment)s, %(app)s, %(name)s, %(task)s, %(schedule)s, %(due_at)s, %(last_at)s,
    %(last_task_id)s, %(error)s)
ON CONFLICT (deployment, app, name) DO UPDATE
SET task = excluded.task, schedule = excluded.schedule, due_at = excluded.due_at,
    error = excluded.error, last_at = GREATEST(excluded.last_at, old.last_at),
    last_task_id = COALESCE(NULLIF(excluded.last_task_id, ''), old.last_task_id)
"""
_FORGET = """
DELETE FROM operations_beatentry
WHERE deployment = %(deployment)s AND app = %(app)s AND name <> ALL(%(names)s::text[])
  AND (due_at IS NOT NULL OR last_at IS NULL OR last_at < statement_timestamp() - %(age)s)
"""


def start(scheduler: Any) -> None:
    for task in filter(selection.is_relayed, scheduler.app.tasks.values()):
        declaration.kind_of(task)
    diary, presence = Diary(scheduler), Presence(Node.Role.BEAT, name_for("beat"))

    def run(stopping: Callable[[float], bool]) -> None:
        def between_rounds(pause: float) -> bool:
            stops = stopping(pause)
            if presence.is_recorded:
                diary.write()
            return stops

        take_turns(presence, None, between_rounds)

    running = ExitStack()
    running.enter_context(in_background("sekali-dispatcher", run))
    atexit.register(running.close)


class Diary:
    """Notes a scheduler's entries and calls, until another thread writes them."""

    def __init__(self, scheduler: Any) -> None:
        self._owner = {"deployment": deployments.name(), "app": scheduler.app.main or ""}
        # Other schedulers keep their entries where people can change them at any time.
        self._is_fixed = type(scheduler) is beat.Scheduler or isinstance(
            scheduler, beat.PersistentScheduler
        )
        self._unwritten: dict[str, Row] = {}
        for entry in scheduler.schedule.values() if self._is_fixed else ():
            last_at = entry.last_run_at if entry.total_run_count else None
            self._note(entry, entry.last_run_at, last_at=last_at)
        self._names_at_start: list[str] | None = list(self._unwritten)
        scheduler.apply_async = partial(self._apply, scheduler.apply_async)

    def write(self) -> None:
        try:
            if (names := self._names_at_start) is not None:
                execute(_FORGET, self._owner | {"names": names, "age": REMEMBERED})
                self._names_at_start = None
            for name in list(self._unwritten):
                row = self._unwritten.pop(name)
                try:
                    execute(_RECORD, self._owner | row)
                except Exception:
                    self._unwritten.setdefault(name, row)
                    raise
        except Exception as error:  # noqa: BLE001  (the next round tries again)
            log.warning("beat_not_recorded", extra={"reason": str(error)})
            connection.close()

    def _apply(self, apply_async: Callable[..., Any], entry: Any, *args: Any, **kwargs: Any) -> Any:
        now = datetime.now(UTC)
        try:
            result = apply_async(entry, *args, **kwargs)
        except Exception as error:
            # Only its type, since the message may quote arguments.
            self._note(entry, now, error=type(error.__context__ or error).__name__)
            raise
        self._note(entry, now, last_at=now, last_task_id=str(getattr(result, "id", "")))
        return result

    def _note(self, entry: Any, since: datetime, **call: Any) -> None:
        self._unwritten[entry.name] = {
            "name": str(entry.name),
            "task": str(entry.task),
            "schedule": describe(entry.schedule),
            "due_at": next_run(entry.schedule, since) if self._is_fixed else None,
            "last_at": None,
            "last_task_id": "",
            "error": "",
            **call,
        }
