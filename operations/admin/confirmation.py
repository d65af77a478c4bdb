"""The confirmation page of an action on selected rows, which asks for a reason."""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from uuid import UUID

from django import forms
from django.contrib import admin
from django.db import transaction
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse
from django.utils import timezone
from django.utils.html import format_html
from django.utils.text import Truncator

from operations.admin.pages import capped, link, show, two_lines
from operations.admin.read_only import COUNTED, bounded_count, bounded_queries
from operations.admin.reason_field import ReasonField
from operations.models import Operation
from operations.operators import listed_calls
from operations.operators.bulk_actions.filter_fields import Instant
from operations.operators.diagnostics.figures import blockers
from operations.operators.tasks.describing import arguments_line
from operations.store.controls import kind_names
from operations.store.controls.audit import Author
from operations.store.controls.interrupted_calls import marks_of
from sekali.conf import conf
from sekali.database import sql_cursor

#: The most rows that the form posts by id. Django accepts 1,000 fields by default.
LISTED = 500
#: How many selected rows of each model the confirmation page shows as examples.
SHOWN = 10


class ConfirmationForm(forms.Form):
    reason = ReasonField()
    shown_at = Instant(widget=forms.HiddenInput, initial=lambda: timezone.now().isoformat())
    force = forms.BooleanField(required=False, label="Include revoked calls and finished steps")


def author_of(request: HttpRequest) -> Author:
    return Author(request.user.get_username(), request.user.pk)


class GaveUp(Exception):
    """A wait for a lock has timed out. The message tells the operator who holds the lock."""


@contextmanager
def limited_lock_waits(calls: Collection[UUID]) -> Iterator[None]:
    """Change these calls in a transaction that waits only a limited time for a lock.

    :raises GaveUp: the transaction has been rolled back
    """
    try:
        with transaction.atomic(), sql_cursor() as cursor:
            cursor.execute(f"SET LOCAL lock_timeout = {round(conf.DATABASE_LOCK_TIMEOUT * 1000)}")
            yield
    except Exception as error:
        if not blockers.is_timeout(error):
            raise
        raise GaveUp(blockers.after_timeout(calls)) from error


def as_listed(row: object) -> str:
    """Return a row's label. A call is shown with its task, arguments and id, as in its list."""
    if not isinstance(row, Operation):
        return kind_names.label(str(row))
    task = link("operation", row.pk, kind_names.label(row.kind))
    call = format_html("{} {}", task, Truncator(arguments_line(row)).chars(200))
    id, mark = row.task_id or row.pk, marks_of([row]).get(row.pk)
    return two_lines(call, f"{id}, done {mark}" if mark else id)


def confirm(
    request: HttpRequest,
    tables: Sequence[QuerySet[Any]],
    title: str,
    text: str,
    act: Callable[..., HttpResponse | None],
    *,
    warnings: Sequence[str] = (),
    offers_force: bool = False,
) -> HttpResponse | None:
    """Show the page, or call ``act(reason, shown_at)`` once it has been submitted.

    :param tables: the rows to which the action applies
    """
    form = ConfirmationForm(request.POST if "reason" in request.POST else None)
    if form.is_valid():
        return act(form.cleaned_data["reason"], form.cleaned_data["shown_at"])
    with bounded_queries():
        total = sum(map(bounded_count, tables))
        ids = list(map(str, tables[0].order_by().values_list("pk", flat=True)[:LISTED]))
        shown = [row for rows in tables for row in rows.order_by()[:SHOWN]]
        listed_calls.load(row for row in shown if isinstance(row, Operation))
        examples = [as_listed(row) for row in shown]
    names = ("action", "select_across", "_selected_action")
    selection = [(name, value) for name in names for value in request.POST.getlist(name)]
    # Replace "select all" by the calls' ids if they all fit into the form, so that the action
    # leaves out calls that begin to match later. Other models' selections stay as posted.
    if ids and len(ids) == total and tables[0].model is Operation:
        selection = [("action", request.POST["action"]), *(("_selected_action", id) for id in ids)]
    context: dict[str, Any] = {
        "count": capped(total, COUNTED),
        "examples": examples,
        "selection": selection,
        "warnings": warnings,
        "offers_force": offers_force,
    }
    context["has_more"] = total > len(examples)
    return show(request, admin.site, "confirm", title, text=text, form=form, **context)
