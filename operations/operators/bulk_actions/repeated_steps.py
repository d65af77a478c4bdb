"""Warns of the finished steps that running a call again would repeat.

The new call can't take over those steps, because a compensation may have undone them.
"""

import uuid
from collections.abc import Iterable

from operations.definitions.hidden import Filter
from operations.observability.redaction import redact
from operations.operators.bulk_actions import call_filter
from operations.operators.dead_letters.certain import Certain
from operations.store.running.steps import WITH_EFFECTS

#: The most steps that a warning names, and the most calls from which it takes them.
NAMED = 10


def warnings(ids: Iterable[uuid.UUID]) -> list[str]:
    """Return a warning about these calls, or none if they have no finished steps."""
    calls = call_filter.with_ids(list(ids)).filter(steps__type__in=WITH_EFFECTS)
    found = list(calls.order_by("pk").values_list("pk", flat=True).distinct())
    if not found:
        return []
    names: list[str] = []
    for call in call_filter.with_ids(found[:NAMED]).order_by("seq"):
        steps = call.steps.filter(type__in=WITH_EFFECTS).order_by("pk")[:NAMED]
        hidden = Filter.of(call)
        with hidden.applied():
            names += (hidden.name(redact(name)) for name in steps.values_list("name", flat=True))
    warning = Certain(
        f"{len(found):,} {'call has' if len(found) == 1 else 'calls have'} finished steps. Those "
        "steps run again with new idempotency keys, so a payment or an email can happen twice. "
        f"They include: {', '.join(list(dict.fromkeys(names))[:NAMED])}."
    )
    return [warning]
