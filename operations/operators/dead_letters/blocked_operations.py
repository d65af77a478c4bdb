"""Counts the pending calls that must wait until a dead call is replayed or discarded.

Only tasks and operations that keep a resource's calls in order behind a dead call are affected.
"""

from typing import Any

from django.db.models import Case, Count, Exists, IntegerField, OuterRef, QuerySet, Subquery, When
from django.db.models.functions import Coalesce

from operations.definitions import registry
from operations.formats.choices import UNSETTLED, State
from operations.models import DeadLetter, Operation


def with_blocked(letters: QuerySet[DeadLetter]) -> QuerySet[Any]:
    """Annotate each dead letter with ``blocked``, the number of calls that it blocks."""
    later = Operation.objects.filter(
        kind__in=registry.blockable(),
        resource=OuterRef("operation__resource"),
        seq__gt=OuterRef("operation__seq"),
    ).exclude(resource="")
    # The calls that have passed the dead one, as in ``shared_sql.last_to_run()``.
    ahead = later.filter(finished_at__isnull=False, epoch__isnull=False).exclude(
        state=State.CANCELLED
    )
    behind = (
        later.filter(state=State.PENDING)
        .order_by()
        .values("resource")
        .annotate(number=Count("pk"))
        .values("number")
    )
    return letters.annotate(
        blocked=Case(
            When(~Exists(ahead), state__in=UNSETTLED, then=Coalesce(Subquery(behind), 0)),
            default=0,
            output_field=IntegerField(),
        )
    )


def count_blocked(letters: QuerySet[DeadLetter]) -> int:
    """Return how many calls these dead letters block, counting each call once."""
    if not registry.blockable():
        return 0
    blocking = with_blocked(letters.exclude(operation__resource="")).filter(blocked__gt=0)
    # The earliest dead call of a resource blocks the most calls, so the dictionary keeps that one.
    by_resource = dict(blocking.order_by("blocked").values_list("operation__resource", "blocked"))
    return sum(by_resource.values())
