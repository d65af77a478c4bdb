"""The waiting invalidations in Django admin: which key, and for how long."""

from datetime import timedelta
from typing import Any

from django.contrib import admin, messages
from django.db.models import DurationField, ExpressionWrapper, F, QuerySet
from django.db.models.functions import Now
from django.http import HttpRequest, HttpResponse

from locks.admin.read_only import ReadOnlyAdmin
from locks.cache import invalidation_records
from locks.models import InvalidationRecord

_CAUSE = "The cache is down or refuses writes, or no dispatcher runs. Readers may get old values."


@admin.register(InvalidationRecord)
class InvalidationAdmin(ReadOnlyAdmin):
    """A read-only list. Only the dispatcher removes records."""

    list_display = ("key", "age", "recorded_at", "due_at")
    list_display_links = None
    ordering = ("recorded_at",)
    search_fields = ("key",)
    show_full_result_count = False

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        # By the clock of the database, like ``recorded_at``.
        age = ExpressionWrapper(Now() - F("recorded_at"), output_field=DurationField())
        records: QuerySet[Any] = super().get_queryset(request).annotate(age=age)
        return records

    @admin.display(description="age", ordering="-recorded_at")
    def age(self, record: InvalidationRecord) -> str:
        age: timedelta = record.age  # type: ignore[attr-defined]
        return f"{age.total_seconds():.1f} s"

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        if self.has_view_permission(request):
            pending = invalidation_records.pending()
            if pending.is_late:
                messages.warning(
                    request, f"The oldest has waited for {pending.oldest:.0f} s. {_CAUSE}"
                )
        title = {"title": "Pending cache invalidations", **(extra_context or {})}
        return super().changelist_view(request, title)
