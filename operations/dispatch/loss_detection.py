"""The rule for lost messages.

A timer cannot tell a lost message from a slow queue, but a count can. If a queue holds fewer
messages than were sent to it and are not claimed, so many are missing. A queue delivers in order,
so they are taken to be the oldest. Those that are older than ``SEKALI_LOST_MESSAGE_AGE`` count as
unsent again. A wiped broker is only the case in which all are missing.

A missing message may still be with a busy worker. Then the claim drops the duplicate.
"""

import time
from collections import Counter, defaultdict

from operations.broker import Broker, BrokerUnavailable
from operations.crashpoints import crash_point
from operations.database import Row
from operations.kinds import registry
from operations.observability import logs
from operations.states import outbox

log = logs.get_logger(__name__)

#: A reading that fails after longer than this (seconds) was a time-out: the broker does not answer.
READING_TIME = 1.0


def forget_lost(broker: Broker) -> None:
    """Mark the operations as unsent whose messages are lost.

    :raises BrokerUnavailable: a queue could not be read; raised after the others were
    """
    # Counted before the queues are, so that a claim in between cannot hide a loss.
    queues: dict[str, list[Row]] = defaultdict(list)
    for row in outbox.unclaimed([kind.name for kind in registry.kinds()]):
        queues[registry.get(row["kind"]).queue].append(row)
    failure = None
    for queue, rows in queues.items():
        if not any(row["is_overdue"] for row in rows):
            continue
        started = time.monotonic()
        try:
            missing = sum(row["sent"] for row in rows) - broker.count_ready(queue)
        except BrokerUnavailable as error:
            if time.monotonic() - started > READING_TIME:
                raise  # each other queue would cost another time-out
            failure = error
            continue
        if missing > 0 and (lost := outbox.forget([row["kind"] for row in rows], missing)):
            log.warning("messages_lost", extra={"kinds": dict(Counter(lost))})
            crash_point("broker.forgotten")
    if failure is not None:
        raise failure
