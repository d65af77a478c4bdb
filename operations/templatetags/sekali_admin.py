"""Template filters for Sekali's admin pages.

Django imports this module in every project, so it must not import the pages themselves.
"""

import time
from collections.abc import Sized
from datetime import datetime

from django import template
from django.utils.html import format_html

from operations.observability.durations import duration, local_text
from operations.store.controls.kind_names import label

register = template.Library()
register.filter("kind_label", label)
register.filter("duration", duration)
register.filter("local_text", local_text)


@register.filter
def relative(moment: datetime | None) -> str:
    """Render a time as ``5 min ago`` or ``in 3 h``, with the exact time on hover."""
    if moment is None:
        return "-"
    seconds = round(moment.timestamp() - time.time())
    text = f"in {duration(seconds)}" if seconds > 0 else f"{duration(-seconds)} ago"
    return format_html('<time title="{}">{}</time>', local_text(moment), text)


@register.filter
def state_label(state: str) -> str:
    """Show the state ``failed`` as "refused", and ``waiting`` as "sleeping".

    Readers would otherwise take "failed" to include dead calls, and "waiting" to include queued
    ones.
    """
    return {"failed": "refused", "waiting": "sleeping"}.get(state, state)


@register.filter
def beyond(total: int, shown: Sized) -> int:
    return total - len(shown)
