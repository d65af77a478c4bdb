"""Checks that Celery has heard of each task that has succeeded."""

from collections.abc import Iterator

from django.template.defaultfilters import pluralize

from operations.diagnostics.doctor.finding import Finding
from operations.observability.durations import duration
from operations.states import unreported


def check_unreported_results() -> Iterator[Finding]:
    """No success waits for the result backend or the broker."""
    if (oldest := unreported.waiting()) is None:
        return
    count = oldest["count"]
    problem = (
        f"{count:,} task{pluralize(count, ' has,s have')} succeeded, and "
        f"{pluralize(count, 'waits,wait')} for the result backend or the broker, the oldest for "
        f"{duration(oldest['age'])}."
    )
    if oldest["with_links"]:
        problem += f" With unsent links: {oldest['with_links']:,}."
    error_type = oldest["reason"].partition(":")[0]  # a notification has no error's text
    action = (
        "Restore that server or correct its URL, and don't call the tasks again. The last error of "
        f"call {oldest['id']} was {error_type}. Look for success_not_reported in the workers' logs."
    )
    if oldest["time_left"] is not None:
        problem += f" Sekali begins to give up in {duration(max(oldest['time_left'], 0))}."
    page = "operation", str(oldest["id"])
    yield Finding(problem, action, "outage", subject="unreported results", page=page)
