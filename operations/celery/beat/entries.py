"""Beat's entries with their last calls, for the admin, ``doctor`` and the metrics."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Any

from celery import schedules
from celery.utils.time import maybe_make_aware
from django.apps import apps

from operations.celery.tasks import durability
from operations.store.accepting import deployments
from operations.store.controls import workers
from operations.store.database import fetch_all

#: An entry is overdue when its call is this late.
GRACE = timedelta(seconds=60)
#: The most ``PeriodicTask`` rows of django-celery-beat that :func:`entries` reads.
MOST = 2000

#: Reads the entries that beat has recorded. An entry that is a week overdue and not in the settings
#: is left out, because the team has evidently stopped using its beat.
_RECORDED = """
SELECT name, task, schedule, last_at, last_task_id, due_at, error FROM operations_beatentry
WHERE deployment = ANY(%(deployments)s::text[])
  AND (due_at > statement_timestamp() - interval '7 days' OR name = ANY(%(configured)s::text[]))
    IS NOT FALSE
ORDER BY last_at NULLS FIRST
"""
_DISPUTED = """
SELECT DISTINCT entry.key AS name
FROM operations_node, jsonb_each(entries) AS app, jsonb_each_text(app.value) AS entry
WHERE NOT stopped AND seen_at > statement_timestamp() - %(ttl)s * interval '1 second'
GROUP BY deployment, app.key, entry.key HAVING count(DISTINCT entry.value) > 1 ORDER BY name
"""


@dataclass(frozen=True)
class Entry:
    """An entry of beat's schedule, with its last and its next call.

    :param due_at: the time of the next call; None if there is none, or only the scheduler knows it
    :param error: the exception's class name, if beat has failed to make the latest call
    """

    name: str
    task: str
    schedule: str
    enabled: bool = True
    last_at: datetime | None = None
    last_task_id: str = ""
    due_at: datetime | None = None
    error: str = ""

    @property
    def is_overdue(self) -> bool:
        is_late = self.due_at is not None and self.due_at + GRACE < datetime.now(UTC)
        return self.enabled and (is_late or bool(self.error))


def entries() -> list[Entry]:
    """Return the entries from the settings, from beat's records and from django-celery-beat."""
    if not durability.applications:
        return []  # beat records its calls only under make_durable()
    found = {entry.name: entry for entry in _configured()}
    deployments.refresh()
    parameters = {"deployments": ["", *deployments.served()], "configured": list(found)}
    recorded = {row["name"]: Entry(**row) for row in fetch_all(_RECORDED, parameters)}
    if apps.is_installed("django_celery_beat"):
        found |= {entry.name: entry for entry in _periodic_tasks(recorded)}
        recorded = {name: entry for name, entry in recorded.items() if entry.due_at}
    return sorted((found | recorded).values(), key=lambda entry: entry.name)


def is_stopped(listed: list[Entry] | None = None) -> bool:
    """Return whether there are enabled entries, but no beat of this deployment is running.

    :param listed: the result of :func:`entries`, if the caller has it
    """
    if not any(entry.enabled for entry in (entries() if listed is None else listed)):
        return False
    beats = [each for each in workers.running() if each.role == workers.Role.BEAT]
    return all(each.is_foreign for each in beats)


def disputed() -> list[str]:
    """Return the names of the entries that two running beats declare differently."""
    return [row["name"] for row in fetch_all(_DISPUTED, {"ttl": deployments.NODE_EXPIRY})]


def describe(schedule: Any) -> str:
    schedule = schedules.maybe_schedule(schedule)
    if type(schedule) is schedules.schedule:
        return f"every {_interval(schedule.seconds)}"
    if isinstance(schedule, schedules.crontab):
        # ``__reduce__()`` gives the crontab's fields as the project wrote them. ``repr()`` won't
        # do, because django-celery-beat's subclass prints them in another order.
        minute, hour, weekday, day, month = schedules.crontab.__reduce__(schedule)[1][:5]
        zone = [] if str(schedule.tz) == "UTC" else [f"({schedule.tz})"]
        return " ".join([*map(_cron_field, (minute, hour, day, month, weekday)), *zone])
    return repr(schedule).strip("<>")


def _cron_field(given: Any) -> str:
    return str(given) if isinstance(given, str | int) else ",".join(map(str, sorted(given)))


def _interval(seconds: float) -> str:
    for unit, length in (("day", 86_400), ("hour", 3_600), ("minute", 60)):
        if seconds and seconds % length == 0:
            return unit if seconds == length else f"{seconds / length:g} {unit}s"
    return "second" if seconds == 1 else f"{seconds:g} seconds"


def next_run(schedule: Any, since: datetime) -> datetime | None:
    """Return when the schedule is next due by the clock, or None if that is unknown.

    Celery's own arithmetic skips calls when summer time ends, so it cannot tell that they are late.
    """
    cls = type(schedule)
    if cls is schedules.schedule and not schedule.relative:
        every: timedelta = schedule.run_every
        with suppress(OverflowError):
            return since.astimezone(UTC) + every
    arithmetic = "remaining_estimate", "remaining_delta"
    if all(getattr(cls, name, None) is getattr(schedules.crontab, name) for name in arithmetic):
        return _next_by_clock(schedule, since.astimezone(UTC))
    return estimated_run(schedule, since)


def _next_by_clock(crontab: Any, since: datetime) -> datetime | None:
    """Return the first minute after ``since`` whose local time matches the crontab, or None.

    The hour that is repeated when summer time ends counts twice only if the crontab also matches
    the next hour. A daily call at 02:30 is therefore due once.
    """
    moment = since.replace(second=0, microsecond=0) + timedelta(minutes=1)
    while moment.year < since.year + 9:  # leap days can be eight years apart
        local = moment.astimezone(crontab.tz)
        if not (
            local.month in crontab.month_of_year
            and local.day in crontab.day_of_month
            and local.isoweekday() % 7 in crontab.day_of_week
        ):
            moment += timedelta(hours=max(21 - local.hour, 0), minutes=60 - local.minute)
        elif not {local.hour, (local.hour + local.fold) % 24} <= crontab.hour:
            moment += timedelta(minutes=60 - local.minute)
        elif local.minute not in crontab.minute:
            moment += timedelta(minutes=1)
        else:
            return moment
    return None


def estimated_run(schedule: Any, since: datetime) -> datetime | None:
    """Return when Celery expects the next run, or None for a custom class that cannot tell."""
    with suppress(Exception):
        left: timedelta = schedule.remaining_estimate(since.astimezone(schedule.tz))
        return datetime.now(UTC) + left
    return None


def in_settings() -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the name and the fields of each entry in ``beat_schedule``."""
    for app in list(durability.applications):
        for name, entry in app.conf.beat_schedule.items():
            yield str(name), entry if isinstance(entry, dict) else vars(entry)


def _configured() -> Iterator[Entry]:
    for name, fields in in_settings():
        yield Entry(name, str(fields.get("task")), describe(fields.get("schedule")))


def periodic_rows() -> Any:
    """Return the rows of django-celery-beat with their schedules, the enabled ones first."""
    config: Any = apps.get_app_config("django_celery_beat")
    rows = config.get_model("PeriodicTask").objects.order_by("-enabled", "pk")
    return rows.select_related("interval", "crontab", "solar", "clocked")


def _periodic_tasks(recorded: dict[str, Entry]) -> Iterator[Entry]:
    """Yield the entries of django-celery-beat, combined with their recorded calls.

    Their scheduler saves ``last_run_at`` only every few minutes, so our record is newer.
    """
    config: Any = apps.get_app_config("django_celery_beat")
    latest_edit = config.get_model("PeriodicTasks").last_change()
    for row in periodic_rows().defer("args", "kwargs")[:MOST]:
        entry = recorded.get(row.name) or Entry(row.name, "", "")
        last_at = _latest(entry.last_at, row.last_run_at and maybe_make_aware(row.last_run_at))
        try:
            schedule = row.schedule
        # A row with a missing or invalid schedule is listed with its error. Beat skips such a row
        # too.
        except (AttributeError, ValueError) as error:
            yield replace(entry, task=row.task, enabled=row.enabled, error=type(error).__name__)
            continue
        # The row counts as edited only if its schedule differs from the recorded one, because
        # beat's own saves also move ``date_changed``. An edit of the related crontab shows only in
        # ``latest_edit``, a time that all entries share.
        is_edited = describe(schedule) != entry.schedule
        edited_at = _latest(row.date_changed, latest_edit) if is_edited else None
        yield replace(
            entry,
            task=row.task,
            schedule=describe(schedule),
            enabled=row.enabled,
            last_at=last_at,
            due_at=_next_run_of(row, schedule, last_at, edited_at),
        )


def _next_run_of(
    row: Any, schedule: Any, last_at: datetime | None, edited_at: datetime | None
) -> datetime | None:
    if not row.enabled or (row.one_off and last_at):
        return None
    # If the entry has never run, or was switched off and on, compute its next run from the row's
    # latest change.
    changed_at = None if row.last_run_at else row.date_changed
    if isinstance(schedule, schedules.crontab):
        # For a crontab, also count from the edit. If the entry was moved to an hour that is already
        # past, beat waits for the next day.
        changed_at = _latest(changed_at, edited_at)
    since = _latest(last_at, changed_at) or datetime.now(UTC)
    if row.start_time and not last_at:
        since = _latest(since, row.start_time) or since
    due_at = _latest(next_run(schedule, since), row.start_time)
    return None if due_at and row.expires and row.expires.astimezone(UTC) < due_at else due_at


def _latest(*moments: datetime | None) -> datetime | None:
    return max((moment.astimezone(UTC) for moment in moments if moment), default=None)
