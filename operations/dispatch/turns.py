"""Every node can dispatch, but only the first in line does. ``presence`` keeps that line."""

import hashlib
import time
from collections.abc import Callable, Iterator
from functools import partial
from operator import attrgetter

from django.db import connection

from operations.broker import Broker
from operations.database import deadline
from operations.dispatch import duties
from operations.dispatch.dispatcher import Dispatcher
from operations.dispatch.migrating import wait_for_migrations
from operations.dispatch.presence import OFTEN, Presence, in_background
from operations.kinds import registry
from operations.models import Node
from operations.observability import traces
from operations.states import deployments
from sekali.conf import conf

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
        until, dispatched = time.monotonic() + seconds, presence.dispatches
        while not stopping(max(0, min(presence.due_in, until - time.monotonic()))):
            if presence.due_in <= 0:
                presence.renew(list(_abilities(presence, broker)))
            if presence.dispatches != dispatched:
                break
            if time.monotonic() >= until:
                return False
        return True

    with traces.unrecorded(), deadline.unless_busy():
        if not wait_for_migrations(stopping, needs_database=True):
            return
        dispatcher = Dispatcher(broker, presence)
        while not stopping(0):
            if presence.dispatches:
                with in_background("sekali-node", partial(_watch_rounds, presence)):
                    dispatcher.run(turn_changes)
            else:
                turn_changes(60)
        presence.sign_off()


def _watch_rounds(presence: Presence, stopping: Callable[[float], bool]) -> None:
    """If a round hangs, the worker stays listed, and another node dispatches."""
    while not stopping(OFTEN):
        if presence.due_in < -2 * OFTEN:
            presence.step_back_now()
        else:
            connection.close()


def _abilities(presence: Presence, broker: Broker | None) -> Iterator[str]:
    """Another node can dispatch for this one only if it has all of these."""
    yield "kinds " + _digest(sorted(str(_DEFINITION(kind)) for kind in registry.kinds()))
    yield "duties " + _digest(sorted(duties.names()))
    yield from (f"deployment {name}" for name in deployments.served())
    if broker:
        yield "broker " + _digest([conf.BROKER_URL.rpartition("@")[2], broker.prefix])
    if presence.role == Node.Role.CELERY_WORKER:
        yield "unpickling"  # which the ending of a call may need


def _digest(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:16]
