"""Shows the times in Django's own lists and forms as our other pages do, whatever the locale."""

from typing import Any

from django.contrib import admin
from django.db.models import DateTimeField
from django.utils import timezone


def format_list(changelist: Any) -> None:
    shown = _displays(changelist.opts.fields)
    for option in ("list_display", "list_display_links", "sortable_by"):
        if names := getattr(changelist, option):
            setattr(changelist, option, [shown.get(name, name) for name in names])


def format_form(form: Any) -> None:
    """Format the read-only times of an ``AdminForm``."""
    shown = _displays(
        one for one in form.model_admin.opts.fields if one.name in form.readonly_fields
    )
    form.readonly_fields = [*form.readonly_fields, *shown.values()]
    form.fieldsets = [
        (title, {**options, "fields": [shown.get(str(line), line) for line in options["fields"]]})
        for title, options in form.fieldsets
    ]


def _displays(fields: Any) -> dict[str, Any]:
    return {field.name: _display(field) for field in fields if isinstance(field, DateTimeField)}


def _display(field: Any) -> Any:
    @admin.display(description=field.verbose_name, ordering=field.name)
    def display(row: Any) -> str:
        at, zone = getattr(row, field.name), timezone.get_current_timezone()
        return f"{at.astimezone(zone):%Y-%m-%d %H:%M:%S %Z}" if at else "-"

    display.__name__ = field.name  # Django takes the CSS class and the help text from the name
    return display
