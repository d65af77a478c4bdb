"""The canvas on a call's page, and the page that cancels what remains of it."""

import time
import uuid
from functools import partial
from typing import Any

from django.contrib import admin, messages
from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404, redirect
from django.template.defaultfilters import pluralize

from operations.admin.canvas_picture import picture
from operations.admin.confirmation import ConfirmationForm
from operations.admin.pages import address, show
from operations.celery.caller import results
from operations.celery.canvas import status_text, stopping
from operations.celery.canvas.outline import Outline, canvas_of, task_id_of
from operations.formats.choices import OPEN, State
from operations.models import Operation
from operations.models.canvas_lookups import children_of
from operations.operators.bulk_actions import interventions
from operations.operators.dead_letters import access
from operations.store.ended.task_results import OF_TASK

CANCEL = "operations.cancel_any_operation"
#: The maximum number of child calls that a call's page links to by name.
CHILDREN = 5
#: Seconds after which the page stops cancelling, and warns that calls may be left.
CANCEL_TIME = 15

_CALLS_OF_TASK = f"""
SELECT id, seq, payload #>> '{{celery,task}}' AS name FROM operations_operation
WHERE {OF_TASK} ORDER BY seq DESC LIMIT 100
"""  # noqa: S608


def context(operation: Operation) -> dict[str, Any] | None:
    """Return the variable ``canvas`` of ``operations/canvas.html``, or None without a canvas."""
    if (outline := Outline.of(operation)) is None:
        return None
    place = operation.canvas or {}
    parents = results.about_task(_CALLS_OF_TASK, place["parent"]) if "parent" in place else []
    later = Operation.objects.filter(seq__gt=operation.seq).order_by("seq")
    children = later.filter(children_of(task_id_of(operation) or "", outline.id))
    named = list(children.values_list("pk", "payload__celery__task")[: CHILDREN + 1])
    failed = [call for box in outline.boxes for call in status_text.failed_in(box)]
    return {
        "id": outline.id,
        "is_cut": outline.is_cut,
        "parent": next((call for call in parents if call["seq"] < operation.seq), None),
        "children": named[:CHILDREN],
        "has_more_children": len(named) > CHILDREN,
        "group": place.get("group"),
        "picture": picture(outline, operation.pk),
        "prospects": status_text.of_chords(outline),
        "marked": status_text.marked_in(outline),
        "failed": failed if any(len(box.calls) > 1 for box in outline.boxes) else [],
        "dead": sum(call.state == State.DEAD for call in outline.calls if call.place),
        "remains": outline.is_cut or any(call.state in OPEN for call in outline.calls),
    }


def cancel_page(request: HttpRequest, id: uuid.UUID) -> HttpResponse:
    if not request.user.has_perm("operations.view_operation"):
        raise PermissionDenied
    author = access.require(request.user, CANCEL, "operation.cancel", f"operation:{id}")
    operation = get_object_or_404(Operation, pk=id)
    if (canvas := canvas_of(operation)) is None:
        raise Http404
    form, back = ConfirmationForm(request.POST or None), address(operation)
    if not form.is_valid():
        return show(
            request, admin.site, "canvas_cancel", "Cancel what remains", form=form, back=back
        )
    cancel = partial(
        interventions.apply, "cancel", author=author, reason=form.cleaned_data["reason"]
    )
    total, deadline = 0, time.monotonic() + CANCEL_TIME
    while count := stopping.stop_some(canvas, cancel):
        total += count
        if time.monotonic() > deadline:
            messages.warning(request, "Some calls may be left. Repeat the action for them.")
            break
    messages.success(request, f"Applied to {total:,} call{pluralize(total)}.")
    return redirect(back)
