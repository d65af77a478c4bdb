"""The admin page that lists the cache invalidations that are still to be carried out."""

from datetime import timedelta
from typing import Any

from django.contrib import admin, messages
from django.db.models import DurationField, ExpressionWrapper, F, QuerySet
from django.db.models.functions import Now
from django.http import HttpRequest, HttpResponse

from locks.admin.read_only import ReadOnlyAdmin
from locks.cache import invalidation_records
from locks.models import InvalidationRecord
from sekali import hidden_text

_CAUSE = "The cache is down or rejects writes, or no dispatcher runs. Readers may get old values."


@admin.register(InvalidationRecord)
class InvalidationAdmin(ReadOnlyAdmin):
    """A read-only list. Only the dispatcher removes records."""

    list_display = ("key", "age", "recorded_at", "due_at")
    list_display_links = None
    ordering = ("recorded_at",)
    search_fields = ("key",)
    show_full_result_count = False

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        # Compute the age by the database's clock, which also wrote ``recorded_at``.
        age = ExpressionWrapper(Now() - F("recorded_at"), output_field=DurationField())
        records: QuerySet[Any] = super().get_queryset(request).annotate(age=age)
        return records

    def get_list_display(self, request: HttpRequest) -> Any:
        columns = super().get_list_display(request)
        return ["shown_key" if name == "key" and hidden_text.is_on() else name for name in columns]

    def get_search_fields(self, request: HttpRequest) -> Any:
        """Allow only an exact search if keys are hidden from this user.

        Searches for parts of a key would reveal it piece by piece. ``lookup_allowed()`` rejects
        filters such as ``key__startswith`` for the same reason.
        """
        return ("key__exact",) if hidden_text.is_on() else super().get_search_fields(request)

    def lookup_allowed(self, lookup: str, value: str, request: Any = None) -> bool:
        is_hidden = hidden_text.is_on() and lookup.startswith("key__")
        return not is_hidden and super().lookup_allowed(lookup, value, request)

    def get_object(self, request: HttpRequest, *args: Any, **options: Any) -> Any:
        record: Any = super().get_object(request, *args, **options)
        if record:
            record.key = self.shown_key(record)
        return record

    @admin.display(description="key (its text needs view_sensitive)")
    def shown_key(self, record: InvalidationRecord) -> str:
        return hidden_text.key(record.key)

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
