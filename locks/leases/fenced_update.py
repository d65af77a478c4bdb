"""Updates of rows that a former holder of a lease must not write."""

from typing import Any

from django.db.models import QuerySet

from locks.leases import counters


def fenced_update(
    queryset: QuerySet[Any], fence: int, *, column: str = "fence", **values: Any
) -> int:
    """``queryset.update(**values)``, but only for rows that have not seen a newer fence.

    A former holder of the lease then cannot write.

    :param column: the name of a ``BigIntegerField(default=0)``, not null
    :returns: the number of changed rows. Fewer than expected: the lease was lost and its next
        holder has written, so stop
    :raises ValueError: the fence is below 1, which no lease gives out
    """
    if fence < 1:
        raise ValueError("The lease has no fence; was it acquired, and not with fenced=False?")
    changed = queryset.filter(**{f"{column}__lte": fence}).update(**{column: fence}, **values)
    if not changed:
        counters.add("stale_write")
    return changed
