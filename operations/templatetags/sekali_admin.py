"""Template filters for Sekali's admin pages.

Django imports this module in every project, so it must not import the pages themselves.
"""

import re
import time
from collections.abc import Sized
from datetime import datetime

from django import template
from django.utils.html import format_html

from operations.controls.kind_names import label
from operations.observability.durations import duration, local_text

register = template.Library()
register.filter("kind_label", label)
register.filter("duration", duration)
register.filter("local_text", local_text)

#: Phrases of Sekali's own messages, each with its wording in the admin.
_REWORDED = {
    r"\b(its|[Tt]he) kind\b": r"\1 task",
    r"\b([Aa]nother|earlier|newer|a dead|no|Its) operation\b": r"\1 call",
    r"\boperations are dead\b": "calls are dead",
    r"\bThe operation has had\b": "The call has had",
    r"\bNew operations of kind\b": "New calls of",
    r"^Operation(?= \S+ has the same unique value)": "Call",
    r"\b(for|of|follow) (letters? \d)": r"\1 dead \2",
    r"\bmade by a run\b": "made by a bulk action",
    r"\brefuses new calls\b": "rejects new calls",
}


@register.filter
def reworded(message: object) -> str:
    """Put one of Sekali's own messages into the manual's words, such as "task" for "kind".

    The messages themselves keep their words, because they are stored, or appear in JSON that
    programs read. Don't use this filter on a project's error messages.
    """
    text = str(message)
    for phrase, wording in _REWORDED.items():
        text = re.sub(phrase, wording, text)
    return text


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
