"""Chooses the Celery application whose broker carries the wake-ups of operations.

A wake-up is only a hint. If a caller chooses another broker than a worker, that worker's own
dispatcher wakes it.
"""

import os
from collections.abc import Sequence
from typing import Any

from operations.store.waiting.messages import Envelope
from sekali.conf import conf
from sekali.in_memory import is_in_memory
lazy from operations.engine.broker import sending
lazy from operations.engine.broker.interface import Broker
lazy from operations.engine.broker.memory import MemoryBroker
lazy from operations.store.accepting.deployments import list_applications

#: In a worker that knows the operations, that worker's application.
worker_application: Any = None

#: The brokers, by process id and by what the choice depends on. A forked child keeps its parent's
#: entry as well, because deleting that entry would shut down the parent's connections.
_brokers: dict[tuple[object, ...], Broker] = {}


def application() -> Any:
    """Return the project's first suitable application, or None if Sekali's own is needed."""
    return next((app for app in list_applications() if sending.carries_wake_ups(app)), None)


def get_broker() -> Broker:
    """Return this process's broker. A forked child gets its own, as sockets cannot be shared."""
    url = conf.BROKER_URL
    key = os.getpid(), url, conf.is_given("BROKER_URL"), worker_application, *list_applications()
    if key not in _brokers:
        if worker_application is None and is_in_memory(url):
            _brokers.setdefault(key, MemoryBroker(url))
        else:
            _brokers.setdefault(key, sending.CeleryBroker(worker_application or application()))
    return _brokers[key]


def of_worker(app: Any) -> Broker | None:
    """Return the broker for the dispatcher of the application's worker, if it knows operations."""
    return get_broker() if app is worker_application else None


def wake(calls: Sequence[Envelope]) -> None:
    get_broker().wake(calls)
