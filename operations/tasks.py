"""The Celery tasks of this app. Celery looks for them in a module of this name."""

from celery import shared_task
from django.db import DatabaseError

from locks import LeaseUnavailable
from operations.housekeeping.prune import prune


@shared_task(  # type: ignore[untyped-decorator]
    name="operations.prune",
    autoretry_for=(DatabaseError, LeaseUnavailable),
    retry_backoff=True,
    retry_jitter=True,
    max_retries=3,
)
def prune_task() -> dict[str, int]:
    """Delete rows whose retention has passed. For schedules and messages of earlier releases."""
    return prune()
