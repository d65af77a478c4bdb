"""The end of a period, for a filter that includes the day, minute or second that was typed."""

import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

from django import forms

from operations.observability.durations import local
from operations.operators.bulk_actions.filter_fields import Instant


class DayEnd(Instant):
    """The typed time, or the end of the day if only a date was typed."""

    def clean(self, value: Any) -> datetime | None:
        start = super().clean(value)
        if start is None or not _is_date(value):
            return start
        try:  # in local time, where a day may have 23 or 25 hours
            return (local(start) + timedelta(days=1)).astimezone(UTC)
        except OverflowError:  # nothing follows the calendar's last day
            return start


class PeriodEnd(DayEnd):
    """The first instant after the typed time, so that "from 10:02 until 10:02" is one minute."""

    def clean(self, value: Any) -> datetime | None:
        start = super().clean(value)
        # A relative time such as "5 min ago" is exact.
        if start is None or start.microsecond or _is_date(value):
            return start
        try:
            has_seconds = re.search(r"(?<![-+0-9])[0-9]{1,2}:[0-9]{2}:[0-9]{2}", value)
            return start + timedelta(seconds=1 if has_seconds else 60)
        except OverflowError:
            return start


def _is_date(text: str) -> bool:
    with suppress(forms.ValidationError):
        return bool(forms.DateField().clean(text))
    return False
