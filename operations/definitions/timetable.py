"""Computes the times at which a schedule fires, which are called its *ticks*."""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

from django.conf import settings
lazy from cronsim import CronSim, CronSimError

from operations.definitions.cron import standard

#: The key under which a scheduled call's JSON column ``captured`` holds the time for which the call
#: was scheduled.
TICK = "(tick)"
MAX_CRON_LENGTH = 1000


@dataclass(frozen=True)
class Timetable:
    """An interval, or a cron expression in a time zone."""

    every: timedelta | None = None
    cron: str = ""
    timezone: str = "UTC"

    @classmethod
    def of(cls, every: timedelta | None, cron: str, timezone: str) -> Timetable:
        """Build a timetable from a user's options. The zone defaults to ``TIME_ZONE``."""
        if every:
            return cls(every)
        return cls(None, standard(cron), timezone or settings.TIME_ZONE or "UTC")

    def __str__(self) -> str:
        return f"every {self.every}" if self.every else f"{self.cron} ({self.timezone})"

    def next_after(self, now: datetime, previous: datetime | None = None) -> datetime:
        """Return the first tick after ``now``. An interval stays aligned with ``previous``."""
        # Calculate in UTC, because Python compares and subtracts times of one zone by their wall
        # clock.
        now = now.astimezone(UTC)
        if self.every:
            return now + self.every - (now - (previous or now)) % self.every
        ticks = CronSim(self.cron, now.astimezone(ZoneInfo(self.timezone)))
        # Skip past ticks. In the hour that repeats when daylight saving time ends, cronsim yields
        # the fixed times of the first pass again.
        return next(tick.astimezone(UTC) for tick in ticks if tick > now)


def timetable_problems(every: object, cron: str, timezone: str) -> Iterator[tuple[str, str]]:
    """Yield ``(option, message)`` for each invalid option of a schedule."""
    if timezone and not cron:
        yield "timezone", "timezone needs cron."
    if every is not None:
        if cron:
            yield "every", "use either cron or every."
        if not isinstance(every, timedelta) or every < timedelta(seconds=1):
            of_type = "" if isinstance(every, timedelta) else "a timedelta of "
            yield "every", f"every must be {of_type}at least one second."
        elif every.days > 365_000:
            yield "every", "every must be within 1,000 years."
    elif len(cron) > MAX_CRON_LENGTH:
        yield "cron", f"cron is longer than {MAX_CRON_LENGTH} characters."
    elif cron:
        try:
            now = datetime.now(ZoneInfo(timezone or "UTC"))
        except LookupError, ValueError, TypeError, OSError:
            yield "timezone", f"timezone {timezone!r} is not an IANA name such as 'Asia/Jakarta'."
            return
        try:
            next(CronSim(standard(cron), now))
        except (CronSimError, StopIteration, ValueError) as error:
            yield "cron", f"cron {cron!r} is not valid: {str(error) or 'it never matches'}."
