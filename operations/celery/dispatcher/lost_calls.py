"""Finds the calls whose message has left its queue without a claim, and sends them again.

Each queue and priority is judged by itself, by the rule of ``broker.lost_messages``. A message is
published before its row's ``due_at``, so only one that was sent after that time can overtake it.
"""

import uuid
from collections import Counter
from contextlib import suppress
from typing import Any, NamedTuple

from operations.broker import lost_messages
from operations.celery.calls import addresses, connections, publishing, receipts
from operations.celery.calls.connections import QueueState
from operations.celery.calls.message import OWN
from operations.celery.dispatcher import publisher
from operations.celery.tasks import declaration, running
from operations.database import Row, execute, fetch_all
from operations.observability import logs
from operations.states import deployments, undeliverable
from operations.states.shared_sql import IN_LINE

log = logs.get_logger(__name__)

#: How many calls of one queue and priority a search looks at.
BATCH = 200
#: A call is given up when so many of its messages in a row were taken without a claim.
MOST_UNCLAIMED = 5
_NEVER_CLAIMED = (
    "Its message has left the queue {queue} {count} times, and no worker has claimed the call. "
    "Probably a worker with another database, or without make_durable(), reads that queue, and "
    "may have run the task. Give each service its own queues, or leave the task to Celery with "
    "exclude=. A queue that drops messages has the same effect."
)

#: Both are spelled as in the index ``operations_in_queue``.
_IS_IN_QUEUE = f"{IN_LINE} AND sent_at IS NOT NULL AND kind LIKE 'celery:%%'"
_LINE = "COALESCE(deployment, ''), COALESCE(queue, ''), priority"
#: Jumps through the index from line to line, so that no backlog hides or slows another one.
_OVERDUE = f"""
WITH RECURSIVE line (whose, name, rank) AS (
    (SELECT {_LINE} FROM operations_operation WHERE {_IS_IN_QUEUE} ORDER BY {_LINE} LIMIT 1)
    UNION ALL
    SELECT next.* FROM line, LATERAL (
        SELECT {_LINE} FROM operations_operation
        WHERE {_IS_IN_QUEUE} AND ({_LINE}) > (whose, name, rank) ORDER BY {_LINE} LIMIT 1
    ) AS next
)
SELECT o.* FROM line, LATERAL (
    SELECT id, seq, kind, deployment, queue, unclaimed, due_at, {publisher.NOTE},
        extract(epoch FROM due_at - sent_at)::float8 AS delay,
        payload -> 'celery' -> 'sekali' AS own, payload -> 'celery' -> 'delivery_info' AS route,
        payload -> 'celery' -> 'x-delay' AS x_delay
    FROM operations_operation AS o
    WHERE {_IS_IN_QUEUE} AND ({_LINE}) = (whose, name, rank)
      AND due_at <= statement_timestamp() AND (kind = ANY(%(kinds)s::text[])) IS TRUE
    ORDER BY due_at LIMIT {BATCH}
) AS o
WHERE whose = '' OR whose = ANY(%(deployments)s::text[]) ORDER BY seq
"""  # noqa: S608
#: A worker, the caller or another dispatcher may have been faster.
_IS_STILL_OVERDUE = """id = ANY(ARRAY(
    SELECT id FROM operations_operation WHERE id = ANY(%(ids)s::uuid[])
      AND (state = 'pending' AND sent_at IS NOT NULL AND due_at <= statement_timestamp()) IS TRUE
    FOR NO KEY UPDATE SKIP LOCKED
))"""
_PLACE = "array_position(%(ids)s::uuid[], id)"
_MARK_RESENT = f"""
UPDATE operations_operation
SET sent_at = statement_timestamp(), unclaimed = (%(unclaimed)s::int[])[{_PLACE}],
    due_at = statement_timestamp() + (%(delays)s::float8[])[{_PLACE}] * interval '1 second'
WHERE {_IS_STILL_OVERDUE}
RETURNING id
"""  # noqa: S608
_CORRECT = f"""
UPDATE operations_operation
SET queue = (%(queues)s::text[])[{_PLACE}],
    due_at = due_at + (%(held)s::float8[])[{_PLACE}] * interval '1 second'
WHERE {_IS_STILL_OVERDUE}
"""  # noqa: S608


class _Call(NamedTuple):
    """An overdue call, and where its last message has gone."""

    row: Row
    task: str
    app: Any
    queue: str
    line: str
    #: Seconds for which the broker delays the message, if ``due_at`` does not allow for them.
    held: float

    @classmethod
    def of(cls, row: Row) -> "_Call":
        first = {OWN: row["own"], "delivery_info": row["route"], "x-delay": row["x_delay"]}
        request = running.next_call({"celery": first}, row["note"])["celery"]
        own, route = request.get(OWN) or {}, request.get("delivery_info") or {}
        task, queue = declaration.tasks[row["kind"]], own.get("queue", route.get("routing_key", ""))
        if usual := publisher.missing_route(task, queue, route):
            queue, route = usual["routing_key"], usual
        app = publisher.app_of(task, own.get("app", ""), row["deployment"])
        line = publishing.line_of(queue, route.get("priority"))
        held = _delay_in_broker(request, own.get("options", {}))
        return cls(row, task.name, app, queue, line, held if held >= row["delay"] else 0)


def _delay_in_broker(headers: dict[str, Any], options: dict[str, Any]) -> float:
    """That of SQS, or of RabbitMQ's plug-in. Meanwhile the message is in no queue's count."""
    with suppress(TypeError, ValueError):
        seconds = options.get("delay_seconds") or options.get("DelaySeconds")
        milliseconds = 1000 * float(seconds) if seconds else float(headers.get("x-delay") or 0)
        return min(milliseconds, 2**32) / 1000
    return 0


class Search:
    """The searches of one dispatcher."""

    def __init__(self) -> None:
        #: The receipts at the last search. Workers have since claimed or held what they had then.
        self._passed: dict[tuple[str, str], float] = {}
        self._queues: dict[tuple[Any, str], QueueState] = {}

    def resend(self, kinds: list[str]) -> int:
        """Publish again what is lost. Returns how many."""
        latest = receipts.read()
        rows = fetch_all(_OVERDUE, {"kinds": kinds, **deployments.parameters()}, indexed=True)
        calls = [_Call.of(row) for row in rows]
        _correct([call for call in calls if call.held or call.queue != call.row["queue"]])
        self._queues = _states_of_queues(calls)
        lost = [call for call in calls if self._is_lost(call)]
        self._passed = latest
        again = []
        for call in lost:
            if self._unclaimed(call) < MOST_UNCLAIMED:
                again.append(call)
            else:
                _give_up(call)
        ids = self._mark(again) if again else []
        publisher.publish(ids, publisher.confirming, is_resent=True)
        return len(ids)

    def _is_lost(self, call: _Call) -> bool:
        if (queue := self._queues.get((call.app, call.queue))) is None:
            return False
        receivers = deployments.with_synonyms({addresses.deployment_of(call.app)})
        passed = max(self._passed.get((receiver, call.line), 0) for receiver in receivers)
        return lost_messages.is_lost(
            is_overdue=not call.held,
            queue_is_empty=queue.is_empty,
            is_overtaken=queue.is_ordered and passed > call.row["due_at"].timestamp(),
        )

    def _unclaimed(self, call: _Call) -> int:
        """A message does not count if it may only have moved on to another queue or broker."""
        is_one_broker = call.app.conf.broker_read_url == call.app.conf.broker_write_url
        was_taken = is_one_broker and self._queues[call.app, call.queue].may_be_read
        return int(call.row["unclaimed"] or 0) + bool(was_taken)

    def _mark(self, calls: list[_Call]) -> list[uuid.UUID]:
        columns = {
            "ids": [call.row["id"] for call in calls],
            "delays": [float(lost_messages.next_delay(call.row["delay"])) for call in calls],
            "unclaimed": [self._unclaimed(call) for call in calls],
        }
        ids = {row["id"] for row in fetch_all(_MARK_RESENT, columns)}
        marked = [call for call in calls if call.row["id"] in ids]
        for (task, queue), count in Counter((call.task, call.queue) for call in marked).items():
            reason = f"They have left the queue {queue} unclaimed, and are sent again."
            log.warning("messages_lost", extra={"task": task, "count": count, "reason": reason})
        return [call.row["id"] for call in marked]


def _states_of_queues(calls: list[_Call]) -> dict[tuple[Any, str], QueueState]:
    """Without those that cannot be asked now. A queue whose name is not known counts as empty."""
    states = {}
    with publisher.Producers() as producers:
        for (app, queue), task in {(call.app, call.queue): call.task for call in calls}.items():
            if not (producer := producers.of(app)):
                continue
            try:
                states[app, queue] = (
                    connections.state_of(producer, queue) if queue else QueueState(is_empty=True)
                )
            except Exception as error:  # noqa: BLE001  (each transport has its own)
                publisher.report_failure(app, task, queue, error)
    return states


def _correct(calls: list[_Call]) -> None:
    """Move calls to their own line and time. A row of release 0.5 does not have its queue."""
    if calls:
        columns = {
            "queues": [call.queue for call in calls],
            "held": [float(call.held) for call in calls],
        }
        execute(_CORRECT, {"ids": [call.row["id"] for call in calls], **columns})


def _give_up(call: _Call) -> None:
    why = _NEVER_CLAIMED.format(queue=call.queue, count=MOST_UNCLAIMED)
    failure = undeliverable.failure("NeverClaimed", why)
    if undeliverable.give_up(_IS_STILL_OVERDUE, failure, ids=[call.row["id"]]).dead:
        about = {"operation_id": str(call.row["id"]), "task": call.task, "reason": why}
        log.error("call_never_claimed", extra=about)
