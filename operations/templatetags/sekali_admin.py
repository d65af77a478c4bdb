"""Filters for Sekali's pages. Django imports this in every project, so it imports no page."""

import time
from collections.abc import Sized
from datetime import datetime

from django import template
from django.utils.html import format_html

from operations.controls.kind_names import label
from operations.observability.durations import duration, local

register = template.Library()
register.filter("kind_label", label)
register.filter("duration", duration)


@register.filter
def relative(moment: datetime | None) -> str:
    """``5 min ago`` or ``in 3 h``, with the exact time on hover."""
    if moment is None:
        return "-"
    seconds = round(moment.timestamp() - time.time())
    text = f"in {duration(seconds)}" if seconds > 0 else f"{duration(-seconds)} ago"
    return format_html('<time title="{}">{}</time>', local(moment).isoformat(" ", "seconds"), text)


@register.filter
def state_label(state: str) -> str:
    """A call's state for people, to whom a dead call has failed too, and a queued one waits."""
    return {"failed": "refused", "waiting": "sleeping"}.get(state, state)


@register.filter
def beyond(total: int, shown: Sized) -> int:
    return total - len(shown)
