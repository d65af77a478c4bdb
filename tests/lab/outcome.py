"""Checks how operations have ended."""

import uuid
from collections.abc import Collection

from django.db import connection

from operations.definitions import registry
from operations.models import Attempt, DeadLetter, Operation
from tests.lab.scripted.models import Effect
from tests.lab.waiting import wait_until


def expect_done_once(ids: Collection[uuid.UUID], timeout: float = 40) -> None:
    """Each operation is done by one attempt, with one effect ``x`` and no dead letter."""
    wait_until(
        lambda: Operation.objects.filter(id__in=ids, state="done").count() == len(ids),
        timeout=timeout,
        message="some are not done",
    )
    effects = Effect.objects.filter(operation_id__in=ids, label="x")
    assert effects.count() == effects.values("operation_id").distinct().count() == len(ids)
    assert Attempt.objects.filter(operation_id__in=ids, outcome="done").count() == len(ids)
    assert not DeadLetter.objects.filter(operation_id__in=ids).exists()


_OVERLAPPING = """
SELECT resource, operation_id, free_at FROM (
    SELECT o.resource, a.operation_id, a.started_at, max(a.finished_at) OVER (
        PARTITION BY o.resource ORDER BY a.started_at, a.epoch
        ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING
    ) AS free_at
    FROM operations_attempt AS a JOIN operations_operation AS o ON o.id = a.operation_id
    WHERE o.resource <> '' AND a.outcome = 'done' AND o.kind <> ALL(%s::text[])
) AS made
WHERE started_at < free_at LIMIT 5
"""


def overlapping_attempts() -> list[str]:
    """Attempts that ran at the same time on one resource and may not share it, as sentences."""
    sharing = [kind.name for kind in registry.kinds() if kind.concurrency > 1]
    with connection.cursor() as cursor:
        cursor.execute(_OVERLAPPING, [sharing])
        return [
            f"{id} began on {resource} before it was free at {free_at}"
            for resource, id, free_at in cursor.fetchall()
        ]
