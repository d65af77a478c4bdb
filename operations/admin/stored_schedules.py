"""Schedules that are made at run time: their list, and the page that adds or changes one."""

from typing import Any, ClassVar

from django.contrib import admin, messages
from django.core.exceptions import PermissionDenied
from django.db import transaction
from django.db.models import QuerySet
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.urls import reverse
from django.utils.html import format_html

from operations.admin.pages import badge, decisions, link, relative, show, two_lines
from operations.admin.read_only import ListAdmin, SearchForm
from operations.admin.schedule_actions import ACTIONS, CONTROL, ScheduleActions, author_of
from operations.admin.schedule_form import ScheduleForm
from operations.controls import audit
from operations.dead_letters import access
from operations.errors import UnknownKind
from operations.kinds import registry
from operations.models import Operation, StoredSchedule
from operations.schedules import stored, ticks

ADD, CHANGE, DELETE = (f"operations.{verb}_storedschedule" for verb in ("add", "change", "delete"))


@admin.register(StoredSchedule)
class StoredScheduleAdmin(ScheduleActions, ListAdmin):
    list_display = ("schedule", "timetable", "owner", "scope", "status", "last_run", "next_run")
    list_display_links = None
    list_select_related = ("owner",)
    filter_form = SearchForm
    search_fields = ("name", "kind", "scope")
    ordering = ("name",)
    actions = (*ACTIONS, "delete")
    action_permissions: ClassVar = dict.fromkeys(actions, CONTROL) | {"delete": DELETE}

    def has_view_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        sees_declared = request.user.has_perm("operations.view_schedule")
        return sees_declared or super().has_view_permission(request, obj)

    def has_remove_permission(self, request: HttpRequest) -> bool:
        return request.user.has_perm(DELETE)

    def annotate_page(self, rows: list[Any]) -> None:
        last = Operation.objects.filter(pk__in=[row.last_operation for row in rows])
        states = dict(last.values_list("pk", "state"))
        for row in rows:
            row.last_state = states.get(row.last_operation)

    @admin.display(description="Name and kind")
    def schedule(self, row: StoredSchedule) -> str:
        return two_lines(link("storedschedule", row.pk, row.name), row.kind)

    def timetable(self, row: StoredSchedule) -> str:
        return str(stored.timetable_of(row))

    def status(self, row: StoredSchedule) -> str:
        try:
            registry.get(row.kind)
        except UnknownKind:
            return two_lines(badge("broken"), "This version of the code does not define its kind.")
        return two_lines(badge("paused" if row.paused else "active"), row.problem)

    def last_run(self, row: Any) -> str:
        if not row.last_state:
            return relative(row.last_at)
        result = link("operation", row.last_operation, badge(row.last_state))
        return format_html("{} {}", relative(row.last_at), result)

    def next_run(self, row: StoredSchedule) -> str:
        return relative(None if row.paused else row.next_at)

    def apply(self, action: str, name: str) -> bool:
        # Not ``operations.schedules``, which prefers a declared schedule of the same name.
        row = stored.lock(name)
        assert row is not None
        if action == "delete":
            return stored.delete(name)
        if action == "run_now":
            return bool(ticks.run_now(row))
        return stored.set_paused(row, action == "pause")

    @admin.action(description="Delete selected schedules", permissions=["remove"])
    def delete(self, request: HttpRequest, rows: QuerySet[Any]) -> HttpResponse | None:
        return self.control(request, rows, "delete", "Operations that they have created stay.")

    def changeform_view(
        self, request: HttpRequest, object_id: str | None = None, *_: Any, **__: Any
    ) -> HttpResponse:
        # Arguments may be personal data.
        needed = [ADD] if object_id is None else [CHANGE, access.VIEW_SENSITIVE]
        action = "schedule.add" if object_id is None else "schedule.change"
        if request.method == "POST":
            for permission in needed:
                access.require(request.user, permission, action, "schedule:form")
        may_save = request.user.has_perms(needed)
        if not (may_save or (object_id and self.has_view_permission(request))):
            raise PermissionDenied
        back = reverse("admin:operations_storedschedule_changelist")
        with transaction.atomic():
            row = None if object_id is None else self._row(request, object_id)
            form = ScheduleForm(request.POST if request.method == "POST" else None, row)
            if form.is_valid() and "preview" not in request.POST:
                _save(request, form, action)
                return redirect(back)
        return show(
            request,
            self.admin_site,
            "schedule",
            row.name if row else "Add a schedule",
            parents=[(back, "Stored schedules")],
            form=form if may_save else None,
            facts=_audited(row) if row else {},
            status=self.status(row) if row else "",
            runs=form.next_runs(),
            decisions=decisions(f"schedule:{row.name}") if row else [],
        )

    def _row(self, request: HttpRequest, object_id: str) -> StoredSchedule:
        row: Any = self.get_object(request, object_id)
        if row and request.method == "POST":
            row = StoredSchedule.objects.select_for_update().filter(pk=row.pk).first()
        if row is None:
            raise Http404
        return row  # type: ignore[no-any-return]


def _audited(row: StoredSchedule) -> dict[str, Any]:
    """Neither arguments nor a username: nothing can be erased from the audit log."""
    return {
        "kind": row.kind,
        "timetable": str(stored.timetable_of(row)),
        "owner": None if row.owner_id is None else f"user:{row.owner_id}",
        "scope": row.scope,
        "priority": row.priority,
        "overlap": row.overlap,
    }


def _save(request: HttpRequest, form: ScheduleForm, action: str) -> None:
    values, timetable, old = form.cleaned_data, form.timetable(), form.row
    assert timetable is not None
    name = values["name"]
    stored.save(name, timetable, values["overlap"], form.submission)
    new = StoredSchedule.objects.get(name=name)
    after = _audited(new)
    if old and old.payload != new.payload:
        after["arguments"] = "changed"
    audit.record(
        author_of(request),
        action,
        f"schedule:{name}",
        reason=values["reason"],
        before=_audited(old) if old else None,
        after=after,
    )
    messages.success(request, f"Saved: {name}")
