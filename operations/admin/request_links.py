"""Labels for requests to ``@idempotent`` views, and links to them from the pages of calls."""

from typing import Any

from django.contrib import admin
from django.contrib.admin.exceptions import NotRegistered
from django.db.models import QuerySet
from django.http import HttpRequest
from django.urls import NoReverseMatch, reverse
from django.utils.html import format_html
from django.utils.text import Truncator

from operations.admin.pages import link, local_text
from operations.admin.read_only import bounded_queries
from operations.models import AuditEntry, Operation
from operations.models.requests import Requests, RequestState
from operations.operators.controls import request_audit
from operations.operators.controls.unknown_outcomes import FREE
from operations.operators.diagnostics.figures.known_requests import NAMED, known_requests
from operations.operators.diagnostics.figures.request_log import Entry, entries
from operations.operators.search import request_search

#: The time limit, in seconds, for also looking up a list's search text among the stored requests.
SEARCH_TIME = 1.0
#: Maps a request's state to the style and the text of its badge.
_BADGES = {
    RequestState.SUCCEEDED: ("done", ""),
    RequestState.REDIRECT: ("cancelled", "redirect"),
    RequestState.PAGE: ("cancelled", "page"),
    RequestState.REJECTED: ("failed", "rejected"),
    RequestState.NO_STATUS: ("running", "no status yet"),
    RequestState.UNKNOWN: ("dead", "unknown outcome"),
    RequestState.CHECKED: ("cancelled", "checked"),
}


def status_of(row: Requests) -> str:
    style, words = _BADGES[row.state]
    text = f"{row.status or ''} {words}".strip()
    return format_html('<span class="state state-{}">{}</span>', style, text)


def summary_of(entry: Entry) -> str:
    """Return a stored request as one line of HTML, with a link to its page."""
    row = entry.request
    details = [local_text(row.created_at), f"key {row.key}" if row.sent_key else "a form"]
    if entry.sender:
        details.append(f"from {entry.sender}")
    if row.repeats:
        details.append(f"sent {row.repeats + 1:,} times")
    return format_html("{} {} {}", _link_to(row), status_of(row), ", ".join(details))


def _link_to(row: Requests) -> str:
    return link("requests", row.public_id, Truncator(row.line).chars(200))


def link_from(request: HttpRequest, call: Operation) -> str:
    """Return a link to the request that made this call, or "" if the user can see none.

    If an operator has freed the request's idempotency key, link to that audit entry instead.
    """
    row = request_search.request_of(call, _visible(request))
    if row:
        return format_html("{} {}", _link_to(row), status_of(row))
    if not request.user.has_perm("operations.view_auditentry"):
        return ""
    decisions = AuditEntry.objects.filter(request_audit.of_calls([call.pk]), action=FREE)
    # Order by subject, because first() would order by id and could read the whole audit log.
    freed = decisions.order_by("subject").first()
    return link("auditentry", freed.pk, "An operator has freed its key") if freed else ""


def remarks(request: HttpRequest, changelist: Any) -> list[str]:
    """Describe the requests whose key, user or path a list was searched for.

    A project may restrict the list in ``get_queryset()``. Its conditions cannot be applied to
    requests, so such a list names none.
    """
    text = changelist.form.cleaned_data["q"]
    if not text or changelist.root_queryset.query.where:
        return []
    known, rows = known_requests(text), _visible(request)
    if not rows.exists():
        return known
    address = reverse("admin:operations_requests_changelist", query={"q": text})
    if known:
        return [
            *known[:-1],
            format_html('{} <a href="{}">Show in Requests</a>', known[-1], address),
        ]
    if not request_search.of_user_or_path(text):
        return []
    with bounded_queries():
        found = request_search.find(text, limit=NAMED, among=rows, seconds=SEARCH_TIME)
        named = entries(rows.filter(pk__in=found.ids).order_by("-created_at"))
    lines: list[str] = [format_html("Request: {}", summary_of(entry)) for entry in named]
    if named and not changelist.result_count:
        lines.append("The calls of a request are on its page.")
    if not (named or changelist.result_count):
        lines += request_search.about_hidden_parts(text)
    if found.rest:
        lines.append(format_html('<a href="{}">Search older requests too</a>', address))
    return lines


def _visible(request: HttpRequest) -> QuerySet[Any]:
    """Return the stored requests that the user may view, or none if their admin isn't installed."""
    try:
        reverse("admin:operations_requests_changelist")
        pages = admin.site.get_model_admin(Requests)
    except NoReverseMatch, NotRegistered:
        return Requests.objects.none()
    if not pages.has_view_permission(request):
        return Requests.objects.none()
    return pages.get_queryset(request)
