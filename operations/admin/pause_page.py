"""The page on which an operator pauses or resumes a queue, or the kinds that match a pattern."""

from typing import Any

from django import forms
from django.contrib import admin, messages
from django.core.exceptions import PermissionDenied
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.urls import reverse
from django.utils.text import Truncator

from operations.admin.confirmation import author_of
from operations.admin.pages import show
from operations.admin.plain_number import PlainNumber
from operations.admin.reason_field import ReasonField
from operations.controls import kind_names, pauses
from operations.controls.interval_field import IntervalField
from operations.dead_letters import access
from operations.kinds.fields import NumberField


class PauseForm(forms.Form):
    kinds = forms.CharField(
        label="Tasks or operations",
        required=False,
        max_length=2_000,
        help_text="Names or patterns, such as shop.mail.*, with spaces between them.",
    )
    queue = forms.ChoiceField(
        label="Or a queue", required=False, help_text="All stored calls that are routed there."
    )
    length = IntervalField(
        label="For", required=False, help_text="Such as 90 min or 1 h. Empty: until you resume."
    )
    resume_rate = PlainNumber(
        NumberField(),
        help_text="Afterwards, start at most so many per second, until what has piled up has "
        "started. Empty: no limit.",
    )
    reason = ReasonField()

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        queue: Any = self.fields["queue"]
        queue.choices = [("", "-"), *((name, name) for name in pauses.known_queues())]


def pause_page(request: HttpRequest) -> HttpResponse:
    is_sent = request.method == "POST"
    if is_sent:
        access.require(request.user, access.CONTROL, "kind.control", "pause")
    elif not request.user.has_perm(access.CONTROL):
        raise PermissionDenied
    chosen = {name: request.GET.get(name) for name in ("kinds", "queue")}
    form = PauseForm(request.POST if is_sent else None, initial=chosen)
    if form.is_valid():
        try:
            messages.success(request, _act(request, **form.cleaned_data))
            return redirect(request.path)
        except pauses.Invalid as error:
            form.add_error(error.field, str(error))
    return show(
        request,
        admin.site,
        "pause",
        "Pause or resume",
        parents=[(reverse("admin:operations_kindcontrol_changelist"), "Kinds")],
        form=form,
        pauses=[(row, pauses.describe(row)) for row in pauses.current()],
    )


def _act(request: HttpRequest, *, kinds: str, queue: str, reason: str, **ending: Any) -> str:
    chosen: dict[str, Any] = {"kinds": kinds.split(), "queue": queue}
    if "resume" in request.POST:
        for field, value in ending.items():
            if value is not None:
                raise pauses.Invalid(field, "This belongs to a pause. Leave it empty to resume.")
        done, names = "Resumed", pauses.resume(author_of(request), reason, **chosen)
    else:
        done, names = "Paused", pauses.pause(author_of(request), reason, **chosen, **ending)
    return Truncator(f"{done}: {', '.join(map(kind_names.label, names))}.").chars(500)
