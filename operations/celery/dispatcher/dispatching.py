"""The dispatcher's work for Celery tasks. It publishes the calls of the project's own workers.

For these, ``sent_at`` says that the message was published. The dispatcher owes one wherever it is
empty: after a delay, a retry, a rescue or a replay, and when the caller could not publish.
"""

import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any

from operations.broker import lost_messages
from operations.celery.caller.sending import OWE
from operations.celery.calls import publishing
from operations.celery.calls.message import OWN, Message
from operations.celery.calls.publishing import Ticket
from operations.celery.dispatcher import endings
from operations.celery.tasks import declaration, running, selection
from operations.database import Row, execute, fetch_all
from operations.kinds import registry
from operations.observability import logs
from operations.states import outbox
from operations.states.messages import Envelope
from operations.states.shared_sql import IN_LINE
from sekali.conf import conf

log = logs.get_logger(__name__)

#: How many messages are in memory at once.
BATCH = 200
#: Seconds after which a backlog of messages to send waits for the next round.
ROUND = 2.0
#: Those of kombu's transports for Redis and for RabbitMQ.
_TIMEOUTS = dict.fromkeys(
    ("socket_timeout", "socket_connect_timeout", "read_timeout", "write_timeout"), 10
)

_NOTE = f"CASE WHEN attempts > 0 THEN ({running.LAST_NOTE.format(id='o.id')}) END AS note"
_CALLS = f"""
SELECT id, kind, payload, epoch, sent_at, {running.IS_REPLAY} AS is_replay, {_NOTE}
FROM unnest(%(ids)s::uuid[]) WITH ORDINALITY AS given (id, place)
JOIN operations_operation AS o USING (id)
WHERE (state = 'pending' AND sent_at IS NOT NULL) IS TRUE ORDER BY place
"""  # noqa: S608
_OVERDUE = f"""
SELECT o.* FROM unnest(%(kinds)s::text[]) AS name, LATERAL (
    SELECT id, kind, sent_at, extract(epoch FROM due_at - sent_at)::float8 AS delay, {_NOTE},
        payload -> 'celery' -> 'sekali' AS own, payload -> 'celery' -> 'delivery_info' AS route
    FROM operations_operation AS o
    WHERE kind = name AND {IN_LINE} AND sent_at IS NOT NULL AND due_at <= statement_timestamp()
    ORDER BY sent_at LIMIT {BATCH}
) AS o
"""  # noqa: S608
#: Another dispatcher may have been faster.
_MARK_RESENT = """
UPDATE operations_operation AS o
SET sent_at = statement_timestamp(), due_at = statement_timestamp()
    + (%(delays)s::float8[])[array_position(%(ids)s::uuid[], id)] * interval '1 second'
WHERE id = ANY(ARRAY(
    SELECT id FROM operations_operation WHERE id = ANY(%(ids)s::uuid[])
      AND (state = 'pending' AND sent_at IS NOT NULL AND due_at <= statement_timestamp()) IS TRUE
    FOR NO KEY UPDATE SKIP LOCKED
))
RETURNING id
"""


@dataclass
class _Memory:
    #: By line, when the latest message was sent that the worker of this process has taken.
    taken: dict[str, float] = field(default_factory=dict)
    #: The same at the last search. The worker has since claimed or held what it had prefetched.
    passed: dict[str, float] = field(default_factory=dict)
    next_search: float = 0


_memory = _Memory()


def note_taken(ticket: Ticket) -> None:
    _memory.taken[ticket.line] = max(ticket.sent, _memory.taken.get(ticket.line, 0))


def step() -> None:
    """One round."""
    known = [kind for kind in registry.kinds() if kind.name in declaration.tasks]
    if not known:
        return
    if kinds := {kind.name for kind in known if kind.relayed}:
        _send_due(kinds)
    if time.monotonic() >= _memory.next_search:
        _memory.next_search = time.monotonic() + conf.SEKALI_LOST_MESSAGE_INTERVAL
        endings.erase_old_results()
        if kinds and resend_lost(sorted(kinds)) >= BATCH:
            _memory.next_search = 0
    endings.announce([kind.name for kind in known])


def _send_due(kinds: set[str]) -> None:
    due, until = sorted(kinds.intersection(outbox.due())), time.monotonic() + ROUND
    while due:
        for kind in due.copy():
            app = declaration.tasks[kind].app
            if publishing.breaker_of(app).is_open:
                due.remove(kind)
                continue
            ids = [envelope.id for envelope in outbox.enqueue_due([kind], BATCH)]
            _publish(ids, _new_producer)
            if len(ids) < BATCH or time.monotonic() > until:
                due.remove(kind)


def send_woken(woken: Sequence[Envelope]) -> None:
    """A worker has freed a resource. What has waited for it need not wait for the next round."""
    for kind, count in Counter(envelope.kind for envelope in woken).items():
        if kind in declaration.tasks and registry.get(kind).relayed:
            ids = [envelope.id for envelope in outbox.enqueue_due([kind], count)]
            _publish(ids, lambda app: app.producer_or_acquire())


def resend_lost(kinds: list[str]) -> int:
    """Publish again what has left its queue and was not claimed. Returns how many."""
    lost: dict[uuid.UUID, float] = {}
    passed, _memory.passed = _memory.passed, _memory.taken.copy()
    with ExitStack() as stack:
        queues = _Queues(stack)
        for row in fetch_all(_OVERDUE, {"kinds": kinds}, indexed=True):
            first = {"celery": {OWN: row["own"], "delivery_info": row["route"]}}
            request = running.next_call(first, row["note"])["celery"]
            own, route = request.get(OWN) or {}, request.get("delivery_info") or {}
            queue = own.get("queue", route.get("routing_key", ""))
            taken = passed.get(publishing.line_of(queue, route.get("priority")), 0)
            app = _app_of(declaration.tasks[row["kind"]], own.get("app", ""))
            if lost_messages.is_lost(
                is_overdue=True,
                queue_is_empty=queues.is_empty(app, queue),
                is_overtaken=taken > row["sent_at"].timestamp(),
            ):
                lost[row["id"]] = lost_messages.next_delay(row["delay"])
    if not lost:
        return 0
    marked = fetch_all(_MARK_RESENT, {"ids": list(lost), "delays": list(lost.values())})
    ours = {row["id"] for row in marked}
    log.warning("messages_lost", extra={"count": len(ours)})
    _publish([id for id in lost if id in ours], _new_producer, is_resent=True)
    return len(ours)


class _Queues:
    """Asks each queue once, on a new connection."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._connections: dict[Any, Any] = {}
        self._is_empty: dict[tuple[Any, str], bool] = {}

    def is_empty(self, app: Any, queue: str) -> bool:
        """False while the broker is down. A queue whose name is not known counts as empty."""
        if (app, queue) not in self._is_empty:
            self._is_empty[app, queue] = False
            if not publishing.breaker_of(app).is_open:
                with _outage_logged(app):
                    self._is_empty[app, queue] = not (queue and self._count(app, queue))
        return self._is_empty[app, queue]

    def _count(self, app: Any, queue: str) -> int:
        if app not in self._connections:
            self._connections[app] = self._stack.enter_context(_new_producer(app)).connection
        connection = self._connections[app].ensure_connection(max_retries=0)
        # On Redis, declaring creates nothing, and the passive way ignores ``global_keyprefix``.
        is_passive = connection.transport.driver_type != "redis"
        with connection.channel() as channel:
            try:
                return int(channel.queue_declare(queue, passive=is_passive).message_count)
            except connection.channel_errors as error:
                if "NOT_FOUND" not in str(error):
                    raise
        return 0


def _publish(
    ids: list[uuid.UUID], connect: Callable[[Any], Any], *, is_resent: bool = False
) -> None:
    rows = fetch_all(_CALLS, {"ids": ids}, indexed=True) if ids else []
    owed = {row["id"] for row in rows}
    with ExitStack() as stack:
        producers: dict[Any, Any] = {}
        for row in rows:
            task = declaration.tasks[row["kind"]]
            try:
                message, ticket = _message_of(task, row, is_resent=is_resent)
            except Exception:  # it counts as lost, so that this is logged less and less often
                log.exception("message_not_published", extra={"operation_id": str(row["id"])})
                owed.remove(row["id"])
                continue
            app = _app_of(task, message.app)
            if publishing.breaker_of(app).is_open:
                continue
            with _outage_logged(app):
                if app not in producers:
                    producers[app] = stack.enter_context(connect(app))
                    producers[app].connection.ensure_connection(max_retries=0)
                # The broker may refuse this message for ever. Then it must not hold up the others.
                owed.remove(row["id"])
                publishing.publish(app, producers[app], message, ticket)
    if owed:
        execute(OWE, {"ids": list(owed)})


@contextmanager
def _new_producer(app: Any) -> Iterator[Any]:
    """A broker that has lost messages may have lost its queues. A connection declares them once."""
    connection = app.connection_for_write()
    # A broker that hangs must not stop the dispatcher.
    connection.transport_options = _TIMEOUTS | connection.transport_options
    with connection:
        yield app.amqp.Producer(connection, auto_declare=False)


def _message_of(task: Any, row: Row, *, is_resent: bool) -> tuple[Message, Ticket]:
    message = Message.stored(task, running.next_call(row["payload"], row["note"]))
    message.headers.setdefault("id", str(row["id"]))
    line = publishing.line_of(message.queue, message.options.get("priority"))
    sent = row["sent_at"].timestamp()
    epoch = row["epoch"] or 0
    return message, Ticket(row["id"], sent, epoch, line, is_resent, row["is_replay"], row["kind"])


def _app_of(task: Any, name: str) -> Any:
    """A ``shared_task`` is in every application, and each may have another broker."""
    named = [app for app in list(selection.applications) if app.main == name]
    own = selection.app_of(task)
    return named[0] if named and own not in named else own


@contextmanager
def _outage_logged(app: Any) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # noqa: BLE001  (each transport has its own)
        publishing.breaker_of(app).failed()
        log.warning("broker_unavailable", extra={"reason": str(error)})
