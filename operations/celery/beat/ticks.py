"""Gives each call of beat a key on which all beats agree, so that the call is stored once.

A *tick* is a time at which an entry is due. Each beat has its own idea of an entry's last run, so
a call stands for the latest tick that has passed. That tick must be later than the beat's own last
run. Therefore the keys never hold back a call when there is only one beat.
"""

import uuid
from datetime import UTC, datetime, timedelta
from typing import Any

from celery import schedules
from celery.utils.time import maybe_make_aware

from operations.celery.beat.entries import next_run

_NAMESPACE = uuid.UUID("6f0c1d52-7a3e-4b8f-9c41-2e5d8a90b7c3")
_EPOCH = datetime.fromtimestamp(0, UTC)
_MINUTE = timedelta(minutes=1)


def key_of(app: Any, entry: Any, now: datetime, deployment: str) -> str | None:
    """Return the key of an entry that has become due, or None if beats cannot agree on one.

    :param app: that of the scheduler. An entry that was read from the schedule's file has none
    :param now: the time that the scheduler has noted as the entry's new last run
    """
    if (tick := _name_of_tick(app, entry, _in_utc(entry.last_run_at), _in_utc(now))) is None:
        return None
    return str(uuid.uuid5(_NAMESPACE, repr((deployment, app.main, entry.name, tick))))


def _name_of_tick(app: Any, entry: Any, last: datetime, now: datetime) -> str | None:
    schedule = entry.schedule
    clocked = getattr(schedule, "clocked_time", None)
    is_one_off = getattr(getattr(entry, "model", None), "one_off", False)
    if is_one_off and entry.name not in app.conf.beat_schedule:
        # Until it has run, this is the time of its last edit. So it can be switched on again.
        return f"once after {last}"
    if clocked:
        return f"at {_in_utc(clocked)}"
    if isinstance(schedule, schedules.crontab):
        period, tick = "crontab", _latest_minute(schedule, last, now)
    elif type(schedule) is schedules.schedule and schedule.run_every:
        period, tick = str(schedule.run_every), now - (now - _EPOCH) % schedule.run_every
    else:
        return None
    return f"{period} {tick}" if tick and last < tick <= now else None


def _latest_minute(crontab: Any, last: datetime, now: datetime) -> datetime | None:
    """Return the crontab's latest tick between two times.

    Celery only tells the next one, so this bisects. Its own arithmetic must decide what happens
    when the clocks change.
    """
    latest, early, late = _next_minute(crontab, last), last, now
    while latest and late - early > _MINUTE / 2:
        middle = early + (late - early) / 2
        if (tick := _next_minute(crontab, middle)) and tick <= now:
            latest, early = tick, middle
        else:
            late = middle
    return latest


def _next_minute(crontab: Any, since: datetime) -> datetime | None:
    """Return the crontab's first tick after a time.

    Celery gives the time that remains, so the sum is off by a moment and must be rounded.
    """
    tick = next_run(crontab, since)
    return tick and (tick + _MINUTE / 2).replace(second=0, microsecond=0)


def _in_utc(moment: datetime) -> datetime:
    aware: datetime = maybe_make_aware(moment)
    return aware.astimezone(UTC)
