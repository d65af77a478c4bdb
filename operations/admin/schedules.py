"""One list of the declared and the stored schedules, and the actions on them."""

from datetime import datetime
from typing import Any, ClassVar

from django.contrib import admin, messages
from django.contrib.admin.views.main import ChangeList
from django.core.paginator import Paginator
from django.db import transaction
from django.db.models import Q, QuerySet, Value
from django.http import HttpRequest, HttpResponse
from django.utils.html import format_html
from rest_framework.exceptions import ValidationError

from operations.admin.confirmation import author_of, confirm
from operations.admin.pages import badge, link, relative, two_lines
from operations.admin.read_only import ReadOnlyAdmin, SearchForm, StrictChangeList
from operations.admin.stored_schedules import DELETE, may_view_stored, status_of
from operations.controls import audit
from operations.errors import BadPayload, NotAccepting, NotReady, QuotaUsedUp, UnknownKind
from operations.models import Operation, Schedule, StoredSchedule
from operations.schedules import declared, stored, ticks

CONTROL = "operations.change_schedule"
#: Marks the name of a stored schedule in a selection. A later deploy may declare the same name.
STORED = "stored "


def _matching(request: HttpRequest) -> tuple[QuerySet[Any], QuerySet[Any]]:
    """The declared and the stored schedules that this person may see and has searched for."""
    in_code, in_table = Schedule.objects.all(), StoredSchedule.objects.all()
    for word in request.GET.get("q", "").split():
        named = Q(name__icontains=word)
        in_code = in_code.filter(named)
        in_table = in_table.filter(named | Q(kind__icontains=word) | Q(scope__icontains=word))
    # none() would drop out of a union, and take its columns along.
    return (
        in_code if _may_view_declared(request) else in_code.filter(name=""),
        in_table if may_view_stored(request) else in_table.filter(name=""),
    )


def _may_view_declared(request: HttpRequest) -> bool:
    return any(map(request.user.has_perm, ("operations.view_schedule", CONTROL)))


def _keys(in_code: QuerySet[Any], in_table: QuerySet[Any]) -> QuerySet[Any]:
    """The name of each schedule, and whether it is stored."""
    first, second = (
        rows.annotate(is_stored=Value(rows is in_table)).values_list("name", "is_stored")
        for rows in (in_code, in_table)
    )
    return first.union(second, all=True).order_by("name", "is_stored")  # type: ignore[no-any-return]


class BothTables(StrictChangeList):
    """Pages through the names of both tables, and reads the rows of one page."""

    def get_results(self, request: HttpRequest) -> None:
        super().get_results(request)
        paginator: Any = self.paginator
        is_paged = self.multi_page and not (self.show_all and self.can_show_all)
        keys = list(paginator.page(self.page_num) if is_paged else paginator.object_list)
        names = [name for name, _ in keys]
        tables = Schedule.objects.all(), StoredSchedule.objects.select_related("owner")
        rows = [table.in_bulk(names, field_name="name") for table in tables]
        self.result_list = [rows[which][name] for name, which in keys if name in rows[which]]


@admin.register(Schedule)
class ScheduleAdmin(ReadOnlyAdmin):
    list_display = ("schedule", "timetable", "belongs_to", "status", "last_run", "next_run")
    list_display_links = None
    change_list_template = "operations/schedules.html"
    filter_form = SearchForm
    actions = ("pause", "resume", "run_now", "delete")
    action_permissions: ClassVar = dict.fromkeys(actions, CONTROL) | {"delete": DELETE}

    def has_view_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return _may_view_declared(request) or (obj is None and may_view_stored(request))

    def has_control_permission(self, request: HttpRequest) -> bool:
        return request.user.has_perm(CONTROL)

    def has_remove_permission(self, request: HttpRequest) -> bool:
        return request.user.has_perm(DELETE)

    def get_changelist(self, request: HttpRequest, **_: Any) -> type[ChangeList]:  # noqa: ARG002
        return BothTables

    def get_paginator(self, request: HttpRequest, *_: Any, **__: Any) -> Any:
        in_code, in_table = _matching(request)
        paginator: Any = Paginator(_keys(in_code, in_table), self.list_per_page)
        paginator.count = in_code.count() + in_table.count()
        return paginator

    def annotate_page(self, rows: list[Any]) -> None:
        last = Operation.objects.filter(pk__in=[row.last_operation for row in rows])
        states = dict(last.values_list("pk", "state"))
        for row in rows:
            row.last_state = states.get(row.last_operation)

    def action_checkbox(self, row: Any) -> str:  # type: ignore[override]
        value = STORED + row.name if isinstance(row, StoredSchedule) else row.name
        box = '<input type="checkbox" name="_selected_action" value="{}" class="action-select" '
        return format_html(box + 'aria-label="Select {}">', value, row.name)

    @admin.display(description="Name and kind")
    def schedule(self, row: Any) -> str:
        if isinstance(row, StoredSchedule):
            return two_lines(link("storedschedule", row.pk, row.name), row.kind)
        return two_lines(row.name, "Declared in code")

    def timetable(self, row: Any) -> str:
        return str(stored.timetable_of(row) if isinstance(row, StoredSchedule) else row.definition)

    @admin.display(description="Owner and scope")
    def belongs_to(self, row: Any) -> str:
        return two_lines(row.owner or "-", row.scope) if isinstance(row, StoredSchedule) else "-"

    def status(self, row: Any) -> str:
        return status_of(row)

    def last_run(self, row: Any) -> str:
        if not row.last_state:
            return relative(row.last_at)
        result = link("operation", row.last_operation, badge(row.last_state))
        return format_html("{} {}", relative(row.last_at), result)

    def next_run(self, row: Any) -> str:
        return relative(None if row.paused else row.next_at)

    @admin.action(description="Pause selected schedules", permissions=["control"])
    def pause(self, request: HttpRequest, _rows: Any) -> HttpResponse | None:
        return _control(request, "pause", "They enqueue nothing until you resume them.")

    @admin.action(description="Resume selected schedules", permissions=["control"])
    def resume(self, request: HttpRequest, _rows: Any) -> HttpResponse | None:
        return _control(request, "resume", "They enqueue operations again.")

    @admin.action(description="Run selected schedules now", permissions=["control"])
    def run_now(self, request: HttpRequest, _rows: Any) -> HttpResponse | None:
        return _control(request, "run_now", "Each enqueues one extra operation.")

    @admin.action(description="Delete selected schedules", permissions=["remove"])
    def delete(self, request: HttpRequest, _rows: Any) -> HttpResponse | None:
        text = "Their operations stay, and so do the schedules that code declares."
        return _control(request, "delete", text)


def _control(request: HttpRequest, action: str, text: str) -> HttpResponse | None:
    """Ask for a reason, and apply the action to each schedule in a transaction of its own."""
    in_code, in_table = _matching(request)
    if request.POST.get("select_across") != "1":
        ticked = request.POST.getlist("_selected_action")
        in_code = in_code.filter(name__in=ticked)
        names = [each.removeprefix(STORED) for each in ticked if each.startswith(STORED)]
        in_table = in_table.filter(name__in=names)
    tables = [in_table] if action == "delete" else [in_code, in_table]
    title, author = action.replace("_", " ").capitalize(), author_of(request)

    def act(reason: str, shown_at: datetime) -> None:
        applied, errors = 0, []
        chosen = [
            (one.model, name) for one in tables for name in one.values_list("name", flat=True)
        ]
        for model, name in chosen:
            try:
                with transaction.atomic():
                    if _apply(action, model, name, shown_at):
                        subject = f"schedule:{name}"
                        audit.record(author, f"schedule.{action}", subject, reason=reason)
                        applied += 1
            except UnknownKind:
                errors.append(f"{name}: this version of the code does not define its kind.")
            except (NotAccepting, QuotaUsedUp) as error:
                errors.append(f"{name}: {error}")
            except (BadPayload, NotReady, ValidationError):
                errors.append(f"{name}: its arguments do not fit this version of the code.")
        for problem in errors[:10]:
            messages.error(request, f"Schedule {problem}")
        messages.info(request, f"{title}: applied to {applied}, failed for {len(errors)}.")

    return confirm(request, tables, title, text, act)


def _apply(action: str, model: Any, name: str, shown_at: datetime) -> bool:
    """Returns whether that did anything."""
    row = model.objects.select_for_update().filter(name=name).first()
    if row is None:
        return False
    if action == "run_now" and row.last_at and row.last_at.timestamp() > shown_at.timestamp():
        return False  # a double click
    if action == "delete":
        return stored.delete(name)
    locked, paused = stored.lock(name) if model is StoredSchedule else None, action == "pause"
    if action != "run_now":
        return stored.set_paused(locked, paused) if locked else declared.set_paused(name, paused)
    if locked:
        ticks.run_now(locked)
    else:
        declared.run_now(name)
    return True
