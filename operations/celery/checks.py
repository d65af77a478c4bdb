"""System checks of the applications that ``make_durable()`` was called for."""

from collections.abc import Iterator
from typing import Any

from django.core import checks

from operations.celery.caller import left_out
from operations.celery.tasks import discovery, durability, other_applications


def check_selection(**_: Any) -> list[checks.CheckMessage]:
    """Report what ``only=`` and ``exclude=`` do that the project probably did not mean."""
    messages: list[checks.CheckMessage] = []
    for app in list(durability.applications):
        try:
            tasks = discovery.tasks_to_choose_from(app)
        except Exception as error:  # noqa: BLE001  (a worker's module may not load on this host)
            message = f"make_durable(): only= and exclude= were not checked, because of {error!r}."
            hint = "Run the check where all task modules can be imported."
            messages.append(checks.Info(message, hint=hint, id="operations.I032"))
        else:
            messages += [*_unmatched_patterns(app, tasks), *_ignored_options(tasks)]
    return messages


def _unmatched_patterns(app: Any, tasks: dict[str, Any]) -> Iterator[checks.CheckMessage]:
    """Warn of each pattern that matches no task.

    A misspelt pattern would silently store what was meant to be left out, or the reverse.
    """
    for option, pattern, nearest in discovery.unmatched_patterns(app, tasks):
        hint = (
            f"The nearest task is {nearest!r}."
            if nearest
            else "See 'manage.py sekali tasks describe'."
        )
        message = f"make_durable(): no task matches {pattern!r} in {option}=."
        yield checks.Warning(message, hint=hint, id="operations.W032")


def _ignored_options(tasks: dict[str, Any]) -> Iterator[checks.CheckMessage]:
    """Warn of each task whose options have no effect, because it is left to Celery.

    An ``atomic`` task would then silently commit half of its changes.
    """
    for name, task in sorted(tasks.items()):
        if ignored := durability.ignored_options(task):
            yield checks.Warning(
                f"make_durable() leaves {name} to Celery, so these options have no effect: "
                f"{ignored}.",
                hint="Select the task with only= or exclude=, or make it work without these "
                "options.",
                id="operations.W034",
            )


def check_applications(**_: Any) -> list[checks.CheckMessage]:
    """Warn of each application that lacks ``make_durable()``, but needs it.

    Such an application sends durable tasks, or shares a broker with a durable application. It is an
    error if one of its tasks has an option that needs the call's row.
    """
    if not (others := other_applications.without_make_durable()):
        return []
    durable = [task for app in list(durability.applications) for task in app._tasks.values()]
    bypassed = {other_applications.bypassing(task): task.name for task in durable}
    messages: list[checks.CheckMessage] = []
    for app in others:
        if unfit := other_applications.tasks_needing_row(app):
            effect = f"its tasks, such as {unfit[0]}, would run without their sekali= options"
        elif app in bypassed:
            effect = f"calls of its tasks, such as {bypassed[app]}, are not stored"
        elif other_applications.shares_broker(app):
            effect = "the calls that it sends are not stored, although it has the same broker"
        else:
            continue
        name = other_applications.name_of(app)
        hint = "Call make_durable() for it too."
        if not unfit:
            hint += " With only=[] it stores nothing."
        messages.append(
            (checks.Error if unfit else checks.Warning)(
                f"The Celery application {name} lacks make_durable(), so {effect}.",
                hint=hint,
                id="operations.E063" if unfit else "operations.W035",
            )
        )
    return messages


def check_store(**_: Any) -> list[checks.CheckMessage]:
    """Warn if the settings provide no database in which calls can be stored.

    This is no error, since the project may run its own tests on another engine.
    """
    if not (durability.applications and (why := left_out.why_no_database())):
        return []
    message = f"make_durable() has no effect, and no task is durable: {why}."
    hint = "Sekali's tables must be in the database 'default', on PostgreSQL."
    return [checks.Warning(message, hint=hint, id="operations.W033")]


def register() -> None:
    """Register the checks, for ``manage.py check`` and for the start of a Celery worker."""
    for check in (check_selection, check_applications, check_store):
        checks.register(check, checks.Tags.compatibility)
