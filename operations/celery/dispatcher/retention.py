"""Pruning for Celery tasks: ``keep_arguments`` with a time, and ``dead_letter_retention``."""

import time
from collections import Counter
from datetime import UTC, datetime, timedelta

from django.db import transaction

from operations.celery.calls import message
from operations.celery.tasks import declaration
from operations.celery.tasks.durability import options_of
from operations.definitions import registry
from operations.definitions.hidden import Filter
from operations.formats.stored_call import StoredCall
from operations.observability import redaction
from operations.store.controls import audit
from operations.store.database import Row
from operations.store.ended import aged_letters
from operations.store.running import task_payloads

#: How many payloads are in memory at once.
BATCH = 200
#: The seconds for which one round discards dead letters, since a round is one transaction. The rest
#: is left to the next round.
LONGEST_ROUND = 10.0


def enforce() -> None:
    """Erase old arguments and discard old dead letters, for the tasks that this process knows."""
    for kind, age in _ages("keep_arguments").items():
        _erase_arguments(kind, age)
    if ages := _ages("dead_letter_retention"):
        _discard_letters(ages)


def _ages(option: str) -> dict[str, timedelta]:
    tasks = {kind.name: declaration.tasks.get(kind.name) for kind in registry.kinds()}
    values = {kind: options_of(task).get(option) for kind, task in tasks.items() if task}
    return {kind: value for kind, value in values.items() if isinstance(value, timedelta)}


def _erase_arguments(kind: str, age: timedelta) -> None:
    after = datetime.fromtimestamp(0, UTC)
    while rows := task_payloads.find_kept_too_long(kind, age, after=after, limit=BATCH):
        task_payloads.erase_arguments({row["id"]: _erased(kind, row) for row in rows})
        after = rows[-1]["finished_at"]


def _erased(kind: str, row: Row) -> Row:
    """Return the payload without its arguments, noting where the result quotes a secret.

    Those places are computed here, because a stored payload may lack that note.
    """
    payload = row["payload"]
    with Filter(registry.find(kind), payload).applied():
        quoted = [*StoredCall(payload).quoted, *redaction.places_in(row["result"])]
    return message.erased(payload, quoted)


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
