"""The actions that declared and stored schedules share."""

from datetime import datetime
from typing import Any

from django.contrib import admin, messages
from django.db import transaction
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse
from rest_framework.exceptions import ValidationError

from operations.admin.confirmation import confirm
from operations.controls import audit
from operations.errors import BadPayload, NotAccepting, NotReady, QuotaUsedUp, UnknownKind

CONTROL = "operations.change_schedule"
ACTIONS = ("pause", "resume", "run_now")


def author_of(request: HttpRequest) -> audit.Author:
    return audit.Author(request.user.get_username(), request.user.pk)


class ScheduleActions:
    """For the admin of a model with ``name`` and ``last_at``."""

    def apply(self, action: str, name: str) -> bool:
        """Apply an action to a locked schedule. Returns whether it did anything."""
        raise NotImplementedError

    def has_control_permission(self, request: HttpRequest) -> bool:
        return request.user.has_perm(CONTROL)

    @admin.action(description="Pause selected schedules", permissions=["control"])
    def pause(self, request: HttpRequest, rows: QuerySet[Any]) -> HttpResponse | None:
        return self.control(request, rows, "pause", "They enqueue nothing until you resume them.")

    @admin.action(description="Resume selected schedules", permissions=["control"])
    def resume(self, request: HttpRequest, rows: QuerySet[Any]) -> HttpResponse | None:
        return self.control(request, rows, "resume", "They enqueue operations again.")

    @admin.action(description="Run selected schedules now", permissions=["control"])
    def run_now(self, request: HttpRequest, rows: QuerySet[Any]) -> HttpResponse | None:
        return self.control(request, rows, "run_now", "Each enqueues one extra operation.")

    def _apply_locked(self, model: Any, action: str, name: str, shown_at: datetime) -> bool:
        row = model.objects.select_for_update().filter(name=name).first()
        if row is None:
            return False
        has_run = row.last_at and row.last_at.timestamp() > shown_at.timestamp()
        is_double_click = action == "run_now" and has_run
        return not is_double_click and self.apply(action, name)

    def control(
        self, request: HttpRequest, rows: Any, action: str, text: str
    ) -> HttpResponse | None:
        """Ask for a reason, and apply the action to each row in a transaction of its own."""
        title, author = action.replace("_", " ").capitalize(), author_of(request)

        def act(reason: str, shown_at: datetime) -> None:
            applied, errors = 0, []
            for name in list(rows.values_list("name", flat=True)):
                try:
                    with transaction.atomic():
                        if self._apply_locked(rows.model, action, name, shown_at):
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

        return confirm(request, rows, title, text, act)
