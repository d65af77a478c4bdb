"""The path of a call from ``delay()`` to its row and its message, from top to bottom.

1. :func:`send` runs all of Celery's own code, with a producer that keeps the finished message.
2. :func:`_take` decides when the call is stored: now, with its group, with the other calls of a
   commit, or when the calling task ends.
3. :func:`_store` inserts the row, in the caller's transaction if there is one and the task is
   ``transactional``.
4. After the commit the message is published. ``outages`` says what happens if the database is
   unavailable.
"""

import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from itertools import groupby
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections

from locks.transactions import is_in_test_case
from operations.celery.caller import (
    after_commit,
    blocking,
    database,
    groups,
    inserting,
    keyed_views,
    left_out,
    non_transactional,
    outages,
    retries,
    rollbacks,
    uncommitted,
)
from operations.celery.caller.call import OutgoingCall
from operations.celery.caller.causes import Cause
from operations.celery.caller.kept_messages import KeptMessages
from operations.celery.caller.uncommitted import Uncommitted
from operations.celery.calls import addresses, routes, running
from operations.celery.calls.message import OWN, Message, arguments_in
from operations.celery.tasks import declaration, missing
from operations.definitions import Kind
from operations.formats import task_ids
from operations.formats.names import name_of
from operations.observability import logs
from operations.store.database import DatabaseUnavailable

log = logs.get_logger(__name__)

#: The name of an internal option of ``delay_on_commit()``. Its value is a function that registers a
#: callback for after the commit, and becomes :attr:`KeptMessages.on_commit`.
ON_COMMIT = "sekali_on_commit"
#: The option by which ``delay_on_commit()`` says that the call was already accepted, and must not
#: be rejected now. The value is the name of the :class:`Kind` that was checked.
ADMITTED_BY = "sekali_admitted_by"
#: The option by which ``delay_on_commit()`` passes ``HeldCalls.hold``, so that the many calls of
#: one transaction are stored together.
HOLD = "sekali_hold"
_OWN_OPTIONS = ("key", "scope", "owner", ON_COMMIT, ADMITTED_BY, HOLD)

#: A function that may keep a call in order to store it later, and returns whether it has.
Hold = Callable[[OutgoingCall], bool]


def take_own_options(options: dict[str, Any]) -> dict[str, Any]:
    stamps = options.get("stamped_headers") or ()
    return {
        name: options.pop(name) for name in _OWN_OPTIONS if name in options and name not in stamps
    }


def strip_ticket(options: dict[str, Any]) -> None:
    """Remove the ticket, the header that names a call's row, from the options of a new call.

    A retry inherits the headers of the running call, and must not name that call's row.
    """
    if OWN in (options.get("headers") or ()):
        options["headers"] = {
            name: each for name, each in options["headers"].items() if name != OWN
        }


def send(
    task: Any, kind: Kind, own: dict[str, Any], options: dict[str, Any], call: Callable[..., Any]
) -> Any:
    """Let Celery build the message, store the call, and return its ``AsyncResult``.

    :param call: a function that takes ``options``, and passes their ``producer`` and ``task_id`` on
        to ``send_task()``
    """
    producer = StandIn(task, kind, own, options)
    task_id = str(options.get("task_id") or task_ids.task_id_of(producer.id))
    result = call(**options | {"producer": producer, "task_id": task_id})
    with suppress(TypeError):  # a test's ``send_task()`` may return None
        producer.result = weakref.ref(result)
    if producer.task_id in (None, task_id):
        return result
    # A key or ``unique`` has merged the call into an earlier one, so return that call's result.
    earlier = task.AsyncResult(producer.task_id)
    earlier.ignored = result.ignored
    return earlier


class StandIn(KeptMessages):
    """Replaces kombu's producer for one call, and stores the message that Celery publishes."""

    def __init__(self, task: Any, kind: Kind, own: dict[str, Any], options: dict[str, Any]) -> None:
        is_drained = running.current.get() is not None and not running.is_in_worker()
        super().__init__(task.app, is_drained, on_commit=own.pop(ON_COMMIT, None))
        self.task, self.kind, self.id = task, kind, task_ids.new_operation_id()
        self._is_admitted = own.pop(ADMITTED_BY, None) == kind.name
        self._hold: Hold | None = own.pop(HOLD, None)
        self._own, self._options = own, options
        #: The producer that a group or beat has passed. Publishing reuses it, because the pool may
        #: allow no second producer.
        self._given = options.get("producer") or options.get("publisher")
        self.task_id: str | None = None

    def revive(self, _connection: Any) -> None:
        """Revive the given producer. Celery calls this before it publishes a callback again."""
        if self._given:
            self._given.revive(self._given.connection)

    def publish(self, body: Any, **options: Any) -> None:
        if "correlation_id" not in options:  # the event ``task-sent``, and not the task's message
            if self.is_left or not self.is_drained:
                self.announce(body, options, self._given)
            return
        self.message = body, options
        queue = routes.destination(self.app, options)
        if queue is None:
            left_out.refuse_key(self.task.name, self._own, "it goes to several queues")
        # Publish as plain Celery does. ``is_left`` is already set if Celery is publishing a
        # callback again after an error.
        if queue is None or self.is_left:
            keyed_views.publish(self, self.task, self._given)
            return
        message = Message.of(self.app, body, options, queue)
        if isinstance(self.task, missing.Placeholder) and self._has_default_route(queue):
            # Only newer code knows the task's own queue, so its dispatcher chooses the route.
            message.queue = ""
            message.options |= {"exchange": "", "routing_key": ""}
        named = declaration.named_arguments(self.task, *arguments_in(body))
        group = groups.current()

        def take() -> str:
            call = OutgoingCall(
                self.task, self.kind, self.id, message, named, self._own, self._options, self
            )
            if self._is_admitted:
                call.submission.can_be_refused = False
            call.submission.deployment = groups.once(addresses.deployment_of, self.app)
            _take(call, group, self._given, self._hold)
            return call.task_id

        self.task_id = blocking.query(take)

    def _has_default_route(self, queue: str) -> bool:
        is_chosen = any(map(self._options.get, ("queue", "exchange", "routing_key")))
        return not is_chosen and queue == name_of(self.app.conf.task_default_queue)


def _take(call: OutgoingCall, group: groups.Group | None, producer: Any, hold: Hold | None) -> None:
    if run := running.current.get():
        if call.cause is Cause.RETRY:
            retries.take(call, run, partial(_store, [call]), producer)
            return
        if call.cause is Cause.REPLACEMENT:
            # Forget the state from ``update_state()``, so that the ``Ignore`` which ``replace()``
            # raises next is not taken for a failure.
            run.reported = None, None
        if call.cause is Cause.REPLACEMENT and run.claim.session.in_transaction:
            # Store the replacement once the task's function has ended. ``replace()`` raises
            # ``Ignore`` next, so an ``atomic()`` block in that function would roll the call back.
            together = group.postponed if group else []
            if not together:
                run.postponed.append(partial(_store, together, None, has_returned=True))
            together.append(call)
            return
        if call.task_id != str(run.request["id"]):
            run.children.append(call.task_id)
    if group:
        _take_in_group(call, group, producer)
    elif not (hold and hold(call)):
        _store([call], producer)


def _take_in_group(call: OutgoingCall, group: groups.Group, producer: Any) -> None:
    if not call.can_be_held():
        group.check_backend()
        _store_group(group, producer)  # store the held calls first, to keep the order
        _store([call], producer)
    elif group.hold(call):
        group.check_backend()
        _store_group(group, producer)


def store_in_transaction(calls: Sequence[OutgoingCall]) -> None:
    """Insert the ``delay_on_commit()`` calls that were held back to be stored together."""
    _store_on_connection(calls, None)


@contextmanager
def as_group(producer: Any, *, is_lazy: bool) -> Iterator[groups.Group]:
    """Collect the calls of this block, and store them together at its end.

    The calls are stored even if the block raises, because plain Celery would already have sent
    them.
    """
    if outer := groups.current():
        yield outer
        return
    group = groups.Group(is_lazy=is_lazy)
    try:
        with group.entered():
            yield group
    finally:
        _store_group(group, producer)


def _store_group(group: groups.Group, producer: Any) -> None:
    with group.releasing() as (stored, calls):
        if stored:
            blocking.query(partial(after_commit.publish, stored, producer))
        if calls:
            broker = calls[0].task.app.producer_pool.connections.connection
            # Convert the broker's errors to kombu's. ``send_task()`` usually does that, but may
            # have returned by now.
            with broker._reraise_as_library_errors():
                blocking.query(partial(_store, calls, producer))


def _store(calls: Sequence[OutgoingCall], producer: Any, *, has_returned: bool = False) -> None:
    """Insert the calls, and publish them once they are committed.

    :param has_returned: the code that has made the calls can no longer get an error
    """
    for is_separate, same in groupby(calls, non_transactional.applies_to):
        if is_separate:
            _store_separately(list(same), producer)
        else:
            _store_on_connection(list(same), producer, has_returned=has_returned)


def _store_separately(calls: Sequence[OutgoingCall], producer: Any) -> None:
    """Store and publish calls on a separate connection, outside the caller's transaction.

    If the INSERT would have to wait for that transaction, log a warning and store them inside it.
    """
    try:
        with database.second_connection():
            _store_on_connection(calls, producer, is_separate=True)
    except non_transactional.NeedsCallersTransaction as why:
        for call in calls:
            log.warning("task_waits_for_commit", extra={"task": call.task.name, "reason": str(why)})
        _store_on_connection(calls, producer)


def _store_on_connection(
    calls: Sequence[OutgoingCall],
    producer: Any,
    *,
    has_returned: bool = False,
    is_separate: bool = False,
) -> None:
    """Do the work of :func:`_store` on the thread's default connection."""
    if database.is_doomed():
        # The transaction can only roll back, so drop and log the calls. Raising an error here would
        # hide the error that has broken the transaction.
        doomed = [(call.task.name, call.task_id) for call in calls]
        rollbacks.note_doomed(connections[DEFAULT_DB_ALIAS], doomed)
        return
    # Compress a long loop's earlier calls first, so that this doesn't count against the INSERT's
    # deadline.
    uncommitted.pack_if_many(calls)
    block: inserting.Block = non_transactional.without_waiting if is_separate else nullcontext
    is_committed = False

    def insert() -> list[OutgoingCall]:
        """Insert the calls, and return those that can be published now."""
        nonlocal is_committed
        # With autocommit off and outside ``atomic()``, leave publishing to the dispatcher. Django
        # has no ``on_commit`` for a commit that the project makes by hand.
        db = connections[DEFAULT_DB_ALIAS]
        is_atomic, is_committed = db.in_atomic_block, database.commits_at_once(db)
        inserting.insert(calls, can_send=is_atomic or is_committed, block=block)
        new = [call for call in calls if call.is_new]
        if is_atomic:
            _add_hooks(db, calls, new)
        return new if is_committed else []

    def send_unstored(error: DatabaseUnavailable) -> list[OutgoingCall]:
        is_in_doubt = is_committed and any(call.may_be_stored for call in calls)
        outages.send_or_raise(calls, producer, error, must_go=is_separate or is_in_doubt)
        return []

    if outages.lacks_context():
        send_unstored(DatabaseUnavailable("It did not respond a moment ago."))
        return
    committed = database.write(
        calls[0].task.app,
        insert,
        in_outage=send_unstored,
        is_checked=all(call.kept.on_commit for call in calls),
        is_insert=True,
    )
    after_commit.publish(committed, producer, can_raise=not has_returned)


def _add_hooks(db: Any, calls: Sequence[OutgoingCall], new: list[OutgoingCall]) -> None:
    """Arrange that the ``new`` calls are published after the commit, and a rollback is logged.

    A call gets at most one ``on_commit`` callback, because Django goes through all callbacks
    whenever a savepoint rolls back.
    """
    if calls[0].kept.on_commit:
        for call in new:
            assert call.kept.on_commit is not None
            call.kept.on_commit(Uncommitted([call]))
        return
    watched = [(call.task.name, call.task_id) for call in calls if call.is_plain_delay]
    if is_in_test_case(db):  # a ``TestCase`` always rolls back, so don't log that
        watched = []
    if new or watched:
        rollbacks.watch(db, Uncommitted(new, watched))
