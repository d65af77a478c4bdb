"""Schedules: their last and next run, pausing, and running one now."""

from typing import Any, ClassVar

from django.contrib import admin
from django.db.models import OuterRef, QuerySet, Subquery
from django.http import HttpRequest

from operations import schedules
from operations.admin.pages import badge, link, relative
from operations.admin.read_only import ReadOnlyAdmin, SearchForm
from operations.admin.schedule_actions import ACTIONS, CONTROL, ScheduleActions
from operations.models import Operation, Schedule


@admin.register(Schedule)
class ScheduleAdmin(ScheduleActions, ReadOnlyAdmin):
    list_display = ("name", "definition", "status", "last_run", "last_result", "next_run")
    list_display_links = None
    filter_form = SearchForm
    search_fields = ("name",)
    ordering = ("name",)
    actions = ACTIONS
    action_permissions: ClassVar = dict.fromkeys(actions, CONTROL)

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        last = Operation.objects.filter(pk=OuterRef("last_operation"))
        return super().get_queryset(request).annotate(last_state=Subquery(last.values("state")))  # type: ignore[no-any-return]

    def status(self, row: Schedule) -> str:
        return badge("paused" if row.paused else "active")

    def last_run(self, row: Schedule) -> str:
        return relative(row.last_at)

    def last_result(self, row: Any) -> str:
        return (
            link("operation", row.last_operation, badge(row.last_state)) if row.last_state else ""
        )

    def next_run(self, row: Schedule) -> str:
        return relative(None if row.paused else row.next_at)

    def apply(self, action: str, name: str) -> bool:
        return getattr(schedules, action)(name) is not False  # housekeeping runs without an id
