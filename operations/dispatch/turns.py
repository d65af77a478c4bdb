"""Runs a node's dispatcher during its turn.

Every node can dispatch, but only one does at a time. ``presence`` decides which.
"""

import hashlib
import math
import time
from collections.abc import Callable, Iterator
from functools import lru_cache
from operator import attrgetter

from django.db import connection

from operations.broker import Broker
from operations.database import deadline
from operations.dispatch import duties
from operations.dispatch.dispatcher import Dispatcher
from operations.dispatch.migrating import wait_for_migrations
from operations.dispatch.presence import Presence, listed
from operations.kinds import registry
from operations.models import Node
from operations.observability import traces
from operations.states import deployments
from sekali.conf import conf

#: Seconds between two checks whether a turn has begun or ended.
_TICK = 0.25
#: What a dispatcher acts on. Two releases that differ in one of these each need their own.
_DEFINITION = attrgetter(
    "name", "queue", "payload_revision", "cron", "every", "timezone", "rate", "rate_key"
)


def take_turns(
    presence: Presence, broker: Broker | None, stopping: Callable[[float], bool]
) -> None:
    """Keep this process's row, and dispatch whenever no other node does it.

    :param stopping: waits for so many seconds, and returns whether to stop
    """

    def turn_changes(seconds: float) -> bool:
        """Wait. Return True as soon as a turn begins or ends, or the process is to stop."""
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
            dispatcher.with_helper_threads(),  # its end may wait, so the turn ends before it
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
    yield "rules of 0.7"  # earlier ones end calls for waiting, and know no runs over calls
    yield "kinds " + _digest_of_kinds(tuple(map(_DEFINITION, registry.kinds())))
    yield "duties " + _digest(sorted(duties.names()))
    yield from (f"deployment {name}" for name in deployments.served())
    if broker:
        yield "broker " + _digest([conf.BROKER_URL.rpartition("@")[2], broker.prefix])
    if presence.role == Node.Role.CELERY_WORKER:
        yield "unpickling"  # which the ending of a call may need


@lru_cache(1)
def _digest_of_kinds(definitions: tuple[object, ...]) -> str:
    """Each renewal of the node's row asks for it, and a project may have hundreds of tasks."""
    return _digest(sorted(map(str, definitions)))


def _digest(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:16]
