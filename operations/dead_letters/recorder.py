"""Moves messages from the broker's dead letter queue into the table of dead letters.

A message leaves the queue only after its dead letter is committed, and the dead letter stores
the message's id. So a crash in between neither loses a message nor records it twice. While no
dispatcher runs, the messages wait in the queue.
"""

import json
import math
import time
from typing import Any

from django.db import DataError

from operations.broker import Broker, DeadMessage
from operations.choices import Category
from operations.dead_letters.message_diagnosis import Diagnosis, diagnose
from operations.observability import logs
from operations.observability.redaction import redact
from operations.observability.signature import signature
from operations.observability.stored_text import MESSAGE_LIMIT, storable
from operations.states import unknown_kinds
from operations.states.ending_types import Failure
from operations.states.messages import Envelope
from sekali.conf import conf
from sekali.crashpoints import crash_point
from sekali.database import sql_cursor

log = logs.get_logger(__name__)

_UNDELIVERABLE = "Its messages have gone to the dead letter queue for too long."
#: Messages that are read at once.
BATCH = 20
#: The most batches that one ``record_if_due()`` reads.
MAX_BATCHES = 50
#: Seconds until the queue is read again after a failure.
DELAY_AFTER_FAILURE = 5.0
#: Levels of nested headers that are stored as JSON; deeper ones are stored as text.
MAX_DEPTH = 50

_INSERT = """
INSERT INTO operations_deadletter
    (body, headers, queue, message_id, kind, idempotency_key, attempts, category, dependency,
     error_type, message, traceback, signature, state, created_at, reason)
VALUES (%(body)s, %(headers)s::jsonb, %(queue)s, %(message_id)s, %(kind)s, '', 0, 'unroutable',
    '', %(error_type)s, %(message)s, '', %(signature)s, 'open', statement_timestamp(), '')
ON CONFLICT (message_id) WHERE message_id <> '' DO NOTHING
"""


class Recorder:
    """Records what is in the dead letter queue, at intervals. Several may run at once."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._next_run = 0.0

    def record_if_due(self) -> int:
        """Empty the queue if the interval has passed.

        :returns: the number of messages read
        :raises BrokerUnavailable: the broker does not answer
        """
        if time.monotonic() < self._next_run:
            return 0
        # Set the delay for a failure first, so that it applies if the code below raises. The
        # dispatcher has claims to rescue, and must not wait for a dead broker in every round.
        self._next_run = time.monotonic() + DELAY_AFTER_FAILURE
        total = 0
        for _ in range(MAX_BATCHES):
            with self._broker.dead_messages(BATCH) as messages:
                if messages:
                    crash_point("letters.read")
                woken = [envelope for message in messages for envelope in _record(message)]
                if messages:
                    crash_point("letters.stored")
            self._broker.try_publish_all(woken)
            total += len(messages)
            if len(messages) < BATCH:
                break
        self._next_run = time.monotonic() + conf.SEKALI_RECORD_INTERVAL
        return total


def _record(message: DeadMessage) -> list[Envelope]:
    """Store a message as a dead letter, unless it has expired or its call can be sent again.

    Return the messages to publish for any calls that this has woken.
    """
    if message.expired:
        # Drop the message, because its sender wanted no attempt after the expiry time.
        log.info("message_expired", extra={"queue": message.queue})
        return []
    found = diagnose(message)
    if found.operation is not None:
        woken = _defer_operation(found)
        if woken is not None:
            return woken
    log.error(
        "dead_letter_recorded",
        extra={"queue": message.queue, "error_type": found.error_type, "reason": found.detail},
    )
    detail = found.detail if not message.why else f"{found.detail} ({message.why})"
    parameters = {
        "body": message.body,
        "headers": json.dumps(
            _as_json({"headers": message.headers, "properties": message.properties})
        ),
        "queue": storable(message.queue)[:255],
        "kind": storable(found.task)[:100],
        "error_type": found.error_type,
        "message": storable(redact(detail, MESSAGE_LIMIT))[:MESSAGE_LIMIT],
        "signature": signature(Category.UNROUTABLE, found.error_type, found.detail, ""),
    }
    try:
        _insert_once(message, parameters)
    except DataError as error:
        # Store the message without the values that PostgreSQL may have rejected. The body matters
        # most, and its binary column accepts anything.
        log.exception("dead_letter_headers_not_stored")
        without = {"headers": None, "queue": "", "kind": "", "message": type(error).__name__}
        _insert_once(message, parameters | without)
    return []


def _insert_once(message: DeadMessage, parameters: dict[str, Any]) -> None:
    copies = 0
    while not _insert(parameters, message.id if copies == 0 else f"{message.id}:{copies}"):
        if not message.is_first:
            break  # another dispatcher recorded the message, and died before removing it
        copies += 1


def _insert(parameters: dict[str, Any], message_id: str) -> bool:
    with sql_cursor() as cursor:
        cursor.execute(_INSERT, parameters | {"message_id": message_id})
        return bool(cursor.rowcount)


def _defer_operation(found: Diagnosis) -> list[Envelope] | None:
    """Have the message's call sent again later, which works because its row has all the data.

    A call whose messages have failed for too long ends ``dead``.

    :returns: the messages to publish, or None if there is no such call and the message itself must
        be recorded
    """
    assert found.operation is not None
    cause = Category.UNROUTABLE, "UndeliverableMessages", _UNDELIVERABLE
    failure = Failure(*cause, signature=signature(*cause, found.task))
    if (deferred := unknown_kinds.defer(found.operation, found.task, failure)) is None:
        return None
    log.warning(
        "operation_deferred",
        extra={"operation_id": str(found.operation), "kind": found.task, "reason": found.detail},
    )
    return deferred.woken


def _as_json(value: Any, depth: int = 0) -> Any:
    """Convert headers to values that PostgreSQL can store as JSON."""
    match value:
        case dict() | list() | tuple() if depth == MAX_DEPTH:
            return storable(_as_text(value))
        case dict():
            return {storable(str(name)): _as_json(item, depth + 1) for name, item in value.items()}
        case list() | tuple():
            return [_as_json(item, depth + 1) for item in value]
        case bytes() | bytearray():
            return storable(bytes(value).decode("utf-8", "backslashreplace"))
        case bool() | int() | None:
            return value
        case float() if math.isfinite(value):
            return value
        case _:
            return storable(str(value))


def _as_text(value: Any) -> str:
    try:
        return json.dumps(value, default=str)
    except RecursionError:
        return "nested too deep"
