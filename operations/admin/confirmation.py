"""The page between an action on selected rows and its effect, which asks for the reason."""

from collections.abc import Callable, Sequence
from typing import Any

from django import forms
from django.contrib import admin
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse
from django.utils import timezone

from operations.admin.pages import capped, show
from operations.admin.read_only import COUNTED, bounded_count, bounded_queries
from operations.admin.reason_field import ReasonField
from operations.controls.audit import Author
from operations.models import Operation
from operations.selection.filter_fields import Instant

#: Rows that the form names one by one. Django accepts 1,000 fields by default.
LISTED = 500


class ConfirmationForm(forms.Form):
    reason = ReasonField()
    shown_at = Instant(widget=forms.HiddenInput, initial=lambda: timezone.now().isoformat())


def author_of(request: HttpRequest) -> Author:
    return Author(request.user.get_username(), request.user.pk)


def confirm(
    request: HttpRequest,
    tables: Sequence[QuerySet[Any]],
    title: str,
    text: str,
    act: Callable[..., HttpResponse | None],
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
        examples = [row for rows in tables for row in rows.order_by()[:5]]
    names = ("action", "select_across", "_selected_action")
    selection = [(name, value) for name in names for value in request.POST.getlist(name)]
    # Naming the rows leaves out what matches later. Schedules are not selected by primary key.
    if ids and len(ids) == total and tables[0].model is Operation:
        selection = [("action", request.POST["action"]), *(("_selected_action", id) for id in ids)]
    context = {"count": capped(total, COUNTED), "examples": examples, "selection": selection}
    return show(request, admin.site, "confirm", title, text=text, form=form, **context)
