"""Finds successful Celery calls whose result or links haven't reached the backend or broker."""

from collections.abc import Iterator

from django.template.defaultfilters import pluralize

from operations.observability.durations import duration
from operations.operators.diagnostics.doctor.finding import Finding
from operations.store.controls import kind_names
from operations.store.database import Row
from operations.store.ending import unreported


def check_unreported_results() -> Iterator[Finding]:
    """Report successes that wait for the result backend or broker, or that Sekali gave up on."""
    for summary in unreported.summaries():
        yield _given_up(summary) if summary["is_given_up"] else _waiting(summary)


def _waiting(oldest: Row) -> Finding:
    count = oldest["count"]
    problem = (
        f"{count:,} task{pluralize(count, ' has,s have')} succeeded, and "
        f"{pluralize(count, 'waits,wait')} for the result backend or the broker, the oldest for "
        f"{duration(oldest['age'])}."
    )
    if oldest["with_links"]:
        problem += f" With unsent links: {oldest['with_links']:,}."
    error_type = oldest["reason"].partition(":")[0]  # notifications must not quote the message
    action = (
        "Restore that server or correct its URL, and don't call the tasks again. The last error of "
        f"call {oldest['id']} was {error_type}. Look for success_not_reported in the workers' logs."
    )
    if oldest["time_left"] is not None:
        problem += f" Sekali begins to give up in {duration(max(oldest['time_left'], 0))}."
    page = "operation", str(oldest["id"])
    return Finding(problem, action, "outage", subject="unreported results", page=page)


def _given_up(latest: Row) -> Finding:
    """Return the finding about successes that Sekali has given up reporting to Celery.

    With unsent links it is a problem for a day, so that people are notified. Otherwise it is
    advice.
    """
    count, with_links = latest["count"], latest["with_links"]
    problem = f"Sekali has given up reporting {count:,} task{pluralize(count)} that succeeded."
    action = "Don't call such a task again."
    if with_links:
        problem += f" The links of {with_links:,} were never sent, so what follows has not run."
        action += " Call its links by hand if they are still needed."
    action += (
        f" Call {latest['id']} of {kind_names.label(latest['kind'])} was given up "
        f"{duration(latest['age'])} ago. The log names each as success_never_reported."
    )
    return Finding(
        problem,
        action,
        "outage",
        advice=not with_links or latest["age"] > unreported.NEWS_FOR,
        needs_decision=True,
        subject="results that were given up",
        page=("operation", str(latest["id"])),
    )
