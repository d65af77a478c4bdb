"""Gives the replay of a Celery call the arguments of the call's last ``retry()``.

A task may keep its progress in its arguments, such as the id of a charge. With the first arguments,
a replay would do that work again.
"""

import uuid
from contextlib import suppress

from operations.definitions import registry
from operations.errors import BadPayload
from operations.formats import celery_kinds
from operations.formats.stored_call import Payload, StoredCall
from operations.formats.stored_notes import AttemptNote
from operations.store.database import fetch_one

#: Ignores the retries before the latest replay, which has stored their arguments in the payload, or
#: those of an operator's edit.
_LAST_RETRY = """
SELECT details ->> 'celery' AS note FROM operations_attempt
WHERE operation_id = %(id)s AND outcome = 'retry' AND details -> 'celery' IS NOT NULL
  AND finished_at > ALL(
      SELECT decided_at FROM operations_deadletter
      WHERE operation_id = %(id)s AND state = 'replayed'
  )
ORDER BY epoch DESC LIMIT 1
"""


def payload_for_replay(id: uuid.UUID, name: str, payload: Payload) -> Payload | None:
    """Return a dead call's payload with the last arguments, or None if no retry has changed them.

    :param name: the call's ``kind``
    """
    row = fetch_one(_LAST_RETRY, {"id": id}) if celery_kinds.is_task(name) else None
    if not (retry := row and AttemptNote.read(row["note"]).next):
        return None
    first, last = StoredCall(payload), StoredCall(retry)
    # Compare JSON texts, since Python takes 1 and True for equal.
    if first.arguments_as_text() == last.arguments_as_text():
        return None
    payload = first.with_arguments_of(last).payload
    if (kind := registry.find(name)) and kind.task:
        with suppress(TypeError, BadPayload):  # the worker reports arguments that no longer fit
            return kind.task.edited(payload)
    return payload
