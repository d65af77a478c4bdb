"""Runs a node's dispatcher while it is that node's turn.

A node is a running worker, dispatcher or beat. Every node can dispatch, but of those that can do
the same work, only one does at a time. ``presence`` decides which.
"""

import hashlib
import math
import time
from collections.abc import Callable, Iterator
from functools import lru_cache
from operator import attrgetter

from django.db import connection

from operations.definitions import registry
from operations.models import Node
from operations.observability import traces
from operations.running.dispatch import duties
from operations.running.dispatch.dispatcher import Broker, Dispatcher
from operations.running.dispatch.migrating import wait_for_migrations
from operations.running.dispatch.presence import Presence, listed
from operations.store.accepting import deployments
from operations.store.database import deadline

#: How often a process checks whether it must start or stop dispatching, in seconds.
_TICK = 0.25
#: The options of a task or operation that affect dispatching. If two releases of a project differ
#: in one of these, each needs its own dispatcher.
_DEFINITION = attrgetter(
    "name",
    "queue",
    "payload_revision",
    "timetable",
    "rate",
    "rate_key",
    "limited_by",
)


def take_turns(
    presence: Presence, broker: Broker | None, stopping: Callable[[float], bool]
) -> None:
    """Keep this process registered as running, and dispatch whenever no other process does.

    :param stopping: waits for the given number of seconds, and returns whether to stop
    """

    def turn_changes(seconds: float) -> bool:
        """Wait up to ``seconds``, and return False if nothing has changed.

        Return True early if this process must start dispatching, stop dispatching, or shut down.
        """
        until = time.monotonic() + seconds
        while True:
            presence.note_dispatcher()
            left = until - time.monotonic()
            if stopping(max(0, min(_TICK, left))) or presence.dispatches != has_turn:
                return True
            if left <= _TICK:
                return False

    with traces.unrecorded(), deadline.unless_busy():
        if not wait_for_migrations(stopping, needs_database=True):
            return
        dispatcher = Dispatcher(broker, presence)
        with (
            # Enter this first, so that it exits last. Its exit may wait for a stalled step, and
            # another node should take over before that.
            dispatcher.with_helper_threads(),
            presence.able_to_dispatch(lambda: [*_abilities(presence, broker)]),
            listed(presence),
        ):
            while not stopping(0):
                if has_turn := presence.dispatches:
                    dispatcher.run(turn_changes)
                    connection.close()
                else:
                    turn_changes(math.inf)


def _abilities(presence: Presence, broker: Broker | None) -> Iterator[str]:
    """Yield what this node's dispatcher can do.

    Another node can dispatch for this one only if it has all of these.
    """
    yield "kinds " + _digest_of_kinds(tuple(map(_DEFINITION, registry.kinds())))
    yield "duties " + _digest(sorted(duties.names()))
    yield from (f"deployment {name}" for name in deployments.served())
    if broker:
        yield "broker " + _digest(broker.address)
    if presence.role == Node.Role.CELERY_WORKER:
        yield "unpickling"  # ending a call may require unpickling, which only Celery workers do


@lru_cache(1)
def _digest_of_kinds(definitions: tuple[object, ...]) -> str:
    """Return a digest of the definitions of all tasks and operations.

    The result is cached, since each renewal of the node's row needs it, and a project may have
    hundreds of tasks.
    """
    return _digest(sorted(map(str, definitions)))


def _digest(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:16]
