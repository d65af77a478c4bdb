"""The page Services, which lists the circuit breakers, and the page that closes one."""

import re
from datetime import timedelta
from typing import Any

from django import forms
from django.contrib import admin, messages
from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.urls import URLPattern, path, reverse
from django.utils import timezone

from operations import dependencies
from operations.admin.confirmation import author_of
from operations.admin.overview import PageAdmin
from operations.admin.pages import decisions, show
from operations.admin.reason_field import ReasonField
from operations.controls import breakers, kind_names
from operations.dead_letters import access
from operations.dependencies import DependencyStatus, SharedStateUnavailable
from operations.diagnostics.figures import held_values, kind_status
from operations.models import Service


class CloseForm(forms.Form):
    reason = ReasonField()


@admin.register(Service)
class ServiceAdmin(PageAdmin):
    def get_urls(self) -> list[URLPattern]:
        close = self.admin_site.admin_view(self.close_page)
        return [path("close/", close, name="operations_service_close"), *super().get_urls()]

    def page(self, request: HttpRequest) -> HttpResponse:
        try:
            statuses, error = dependencies.list_statuses(), ""
        except SharedStateUnavailable:
            statuses, error = [], breakers.UNSHARED.format("")
        statuses.sort(key=lambda each: not breakers.is_open(each))
        backlogs = {each.kind: each.pending for each in kind_status.list_kinds()}
        rows = [_row(status, backlogs) for status in statuses]
        return show(
            request,
            self.admin_site,
            "services",
            "Services",
            rows=rows,
            limited=held_values.services(),
            error=error,
        )

    def close_page(self, request: HttpRequest) -> HttpResponse:
        """Close a service's breaker, or with the parameter ``hold``, release one of its values."""
        name, hold = request.GET.get("name", ""), request.GET.get("hold")
        if hold is not None and not re.fullmatch("[0-9]{1,18}", hold):
            raise Http404("No such value is held.")
        if not (found := dependencies.registered([name])):
            raise Http404("No such dependency is declared.")
        subject, back = breakers.subject_of(name), reverse("admin:operations_service_changelist")
        if request.method == "POST":
            access.require(
                request.user, access.CONTROL, breakers.RELEASE if hold else breakers.CLOSE, subject
            )
        elif not request.user.has_perm(access.CONTROL):
            raise PermissionDenied
        form = CloseForm(request.POST if request.method == "POST" else None)
        if form.is_valid():
            try:
                author, reason = author_of(request), form.cleaned_data["reason"]
                if hold:
                    messages.info(request, breakers.release(name, int(hold), author, reason))
                else:
                    messages.info(request, breakers.close(found[0], author, reason))
            except SharedStateUnavailable:
                messages.error(request, f"The circuit breaker of {name} may still be open.")
            return redirect(back if self.has_view_permission(request) else "admin:index")
        return show(
            request,
            self.admin_site,
            "close_breaker",
            f"Release held calls of {name}" if hold else f"Close the breaker of {name}",
            parents=[(back, "Services")],
            back=back,
            form=form,
            hold=hold,
            decisions=decisions(subject),
        )


def _row(status: DependencyStatus, backlogs: dict[str, int]) -> dict[str, Any]:
    now, ago = timezone.now(), status.changed_ago
    return {
        "status": status,
        "is_open": breakers.is_open(status),
        "since": None if ago is None else now - timedelta(seconds=ago),
        "tasks": [
            (kind, kind_names.label(kind), backlogs[kind])
            for kind in breakers.kinds_of(status.name)
            if backlogs.get(kind)
        ],
    }
