"""System checks of the applications that ``make_durable()`` was called for."""

from typing import Any

from django.core import checks

from operations.celery.caller import left_out
from operations.celery.tasks import discovery, selection


def check_patterns(**_: Any) -> list[checks.CheckMessage]:
    """A misspelt pattern would silently store what was meant to be left out, or the reverse."""
    return [
        checks.Warning(
            f"make_durable(): no task matches {pattern!r} in {option}=.",
            hint=f"The nearest task is {nearest!r}."
            if nearest
            else "See 'manage.py sekali_tasks'.",
            id="operations.W032",
        )
        for app in list(selection.applications)
        for option, pattern, nearest in discovery.unmatched_patterns(app)
    ]


def check_ignored_options(**_: Any) -> list[checks.CheckMessage]:
    """An ``atomic`` task that is left to Celery would silently commit half of its changes."""
    return [
        checks.Warning(
            f"make_durable() leaves {name} to Celery, so these options have no effect: {ignored}.",
            hint="Select the task with only= or exclude=, or make it work without these options.",
            id="operations.W034",
        )
        for app in list(selection.applications)
        for name, task in sorted(discovery.tasks_to_choose_from(app).items())
        if (ignored := selection.ignored_options(task))
    ]


def check_store(**_: Any) -> list[checks.CheckMessage]:
    """Only a warning, since the project may run its own tests on another engine."""
    if not (selection.applications and (why := left_out.why_no_database())):
        return []
    message = f"make_durable() has no effect, and no task is durable: {why}."
    hint = "Sekali's tables must be in the database 'default', on PostgreSQL."
    return [checks.Warning(message, hint=hint, id="operations.W033")]


def register() -> None:
    """For ``manage.py check``, and for the checks that a Celery worker runs when it starts."""
    for check in (check_patterns, check_ignored_options, check_store):
        checks.register(check, checks.Tags.compatibility)
