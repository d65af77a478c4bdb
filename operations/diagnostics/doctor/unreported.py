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
    action = (
        f"Restore that server or correct its URL, and don't call the tasks again. The last error "
        f"of call {oldest['id']}: {oldest['reason']}"
    )
    if oldest["time_left"] is not None:
        problem += f" Sekali begins to give up in {duration(max(oldest['time_left'], 0))}."
    yield Finding(problem, action, "outage", page=("operation", str(oldest["id"])))
