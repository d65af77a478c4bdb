"""Describes a filter of calls for display, and builds the URL of the matching list."""

from django.urls import reverse

from operations.admin.pages import local_text
from operations.operators.bulk_actions.call_filter import CallFilter
from operations.store.controls import kind_names
from operations.templatetags.sekali_admin import state_label


def list_address(calls: CallFilter) -> str:
    """Return the URL of the list of matching calls, or "" if the list cannot apply this filter."""
    if len(calls.kinds) > 1 or len(calls.where) > 1 or calls.cancelled_by:
        return ""
    return reverse("admin:operations_operation_changelist", query=calls.as_query())


def call_conditions(calls: CallFilter) -> list[tuple[str, str]]:
    """Return a label and a text for each condition of a filter."""
    times = {"accepted since": calls.since, "accepted before": calls.until}
    named = [
        ("task", ", ".join(map(kind_names.label, calls.kinds))),
        ("state", state_label(calls.state)),
        *((name, local_text(at)) for name, at in times.items() if at),
        ("queue", calls.queue),
        ("tenant", calls.scope),
        ("cancelled by bulk action", str(calls.cancelled_by or "")),
        ("names", "confirmed" if calls.confirm_names else ""),
    ]
    return [*((name, text) for name, text in named if text), *calls.where]
