"""Checks of the requests to ``@idempotent`` views."""

from collections.abc import Iterator
from datetime import timedelta

from django.db.models import Min
from django.db.models.functions import Now
from django.template.defaultfilters import pluralize
from django.utils import timezone

from operations.models import StoredResponse
from operations.observability.durations import duration
from operations.operators.controls import unknown_outcomes
from operations.operators.diagnostics.doctor.finding import Finding
from operations.operators.diagnostics.doctor.work import PRUNING_TIME
from sekali.conf import conf


def check_unknown_outcomes() -> Iterator[Finding]:
    """Report requests whose outcome is unknown, and which no operator has checked yet."""
    number, oldest = unknown_outcomes.summary()
    if oldest:
        age = duration((timezone.now() - oldest).total_seconds())
        yield Finding(
            f"{number:,} request{pluralize(number, ' has,s have')} an unknown outcome. "
            f"{pluralize(number, 'It,The oldest')} began {age} ago.",
            "Find out what each has done, then free its key or mark it as checked: "
            "manage.py sekali requests unknown",
            "requests",
            advice=True,
            needs_decision=True,
            action_on_page="Find out what each has done, then free its key or mark it as checked.",
        )


def check_responses() -> Iterator[Finding]:
    """Report expired stored responses that nothing has deleted.

    A project that uses only ``@idempotent`` may run no worker or dispatcher to delete them.
    """
    grace = timedelta(seconds=max(PRUNING_TIME, 2 * conf.SEKALI_PRUNE_INTERVAL))
    late = StoredResponse.objects.filter(expires_at__lt=Now() - grace)
    if oldest := late.aggregate(oldest=Min("expires_at"))["oldest"]:
        age = duration((timezone.now() - oldest).total_seconds())
        yield Finding(
            f"Nothing deletes the stored responses of @idempotent views: the oldest expired {age} "
            "ago. They may hold personal data.",
            "Keep a worker running, or else manage.py dispatch.",
            "table-size",
            advice=True,
        )
