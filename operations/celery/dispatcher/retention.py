"""Pruning for Celery tasks: ``keep_arguments`` with a time, and ``dead_letter_retention``."""

import json
import time
from collections import Counter
from datetime import UTC, datetime, timedelta

from django.db import transaction

from operations.celery.calls import message
from operations.celery.tasks import declaration
from operations.celery.tasks.selection import options_of
from operations.controls import audit
from operations.database import execute, fetch_all
from operations.kinds import registry
from operations.states import aged_letters

#: How many payloads are in memory at once.
BATCH = 200
#: A round of discarding is one transaction. After so many seconds it leaves the rest to the next.
LONGEST_ROUND = 10.0

#: Spelled as in the index ``operations_kept_arguments``.
_KEPT_TOO_LONG = """
SELECT id, payload, finished_at FROM operations_operation
WHERE payload -> 'celery' ? 'delivery_info' AND state IN ('done', 'failed') AND kind = %(kind)s
  AND finished_at >= %(after)s AND finished_at < statement_timestamp() - %(age)s
ORDER BY finished_at LIMIT %(batch)s
"""
#: Each retry has left its arguments in a note, and each edit in a dead letter.
_ERASE = """
WITH retries AS (
    UPDATE operations_attempt SET details = details - 'celery'
    WHERE operation_id = ANY(%(ids)s) AND outcome = 'retry' AND details ? 'celery'
), edits AS (
    UPDATE operations_deadletter SET replaced_payload = %(erased)s::jsonb -> operation_id::text
    WHERE operation_id = ANY(%(ids)s) AND replaced_payload IS NOT NULL
)
UPDATE operations_operation SET payload = %(erased)s::jsonb -> id::text, validated = ''
WHERE id = ANY(%(ids)s)
"""


def enforce() -> None:
    """Apply both options to the tasks that this process knows."""
    for kind, age in _ages("keep_arguments").items():
        _erase_arguments(kind, age)
    if ages := _ages("dead_letter_retention"):
        _discard_letters(ages)


def _ages(option: str) -> dict[str, timedelta]:
    tasks = {kind.name: declaration.tasks.get(kind.name) for kind in registry.kinds()}
    values = {kind: options_of(task).get(option) for kind, task in tasks.items() if task}
    return {kind: value for kind, value in values.items() if isinstance(value, timedelta)}


def _erase_arguments(kind: str, age: timedelta) -> None:
    search = {"kind": kind, "age": age, "after": datetime.fromtimestamp(0, UTC), "batch": BATCH}
    while rows := fetch_all(_KEPT_TOO_LONG, search, indexed=True):
        erased = json.dumps({str(row["id"]): message.erased(row["payload"]) for row in rows})
        execute(_ERASE, {"ids": [row["id"] for row in rows], "erased": erased}, indexed=True)
        search["after"] = rows[-1]["finished_at"]


def _discard_letters(ages: dict[str, timedelta]) -> None:
    reason = "Older than dead_letter_retention."
    keys = max(registry.get(kind).key_retention for kind in ages)
    discarded: Counter[str] = Counter()
    until = time.monotonic() + LONGEST_ROUND
    with transaction.atomic():
        for kinds in aged_letters.discard(ages, key_retention=keys, reason=reason):
            discarded.update(kinds)
            if time.monotonic() > until:
                break
        if discarded:
            subject, by = "dead letters", audit.Author("Sekali")
            audit.record(by, "letters.expire", subject, reason=reason, after=dict(discarded))
