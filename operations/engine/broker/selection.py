"""Chooses the Celery application whose broker carries the wake-ups of operations.

A wake-up is only a hint. If a caller chooses another broker than a worker, that worker's own
dispatcher wakes it.
"""

import os
from collections.abc import Callable, Sequence
from typing import Any

from operations.store.waiting.messages import Envelope
from sekali import lazy
from sekali.conf import conf
from sekali.in_memory import is_in_memory
lazy from operations.engine.broker.interface import Broker

_applications = lazy.function("operations.store.accepting.deployments:list_applications")
_memory_broker = lazy.function("operations.engine.broker.memory:MemoryBroker")

#: Returns whether an application of the project is suitable. ``operations/apps.py`` sets this.
carries_wake_ups: Callable[[Any], bool] = lambda _: False  # noqa: E731
#: Returns the broker of an application, or of Sekali's own for None. ``apps.py`` sets this too.
broker_of: Callable[[Any], Broker] = lambda _: _memory_broker("memory://")  # noqa: E731
#: In a worker that knows the operations, that worker's application.
worker_application: Any = None

#: The brokers, by process id and by what the choice depends on. A forked child keeps its parent's
#: entry as well, because deleting that entry would shut down the parent's connections.
_brokers: dict[tuple[object, ...], Broker] = {}


def application() -> Any:
    """Return the project's first suitable application, or None if Sekali's own is needed."""
    return next(filter(carries_wake_ups, _applications()), None)


def get_broker() -> Broker:
    """Return this process's broker. A forked child gets its own, as sockets cannot be shared."""
    url = conf.BROKER_URL
    key = os.getpid(), url, conf.is_given("BROKER_URL"), worker_application, *_applications()
    if key not in _brokers:
        if worker_application is None and is_in_memory(url):
            _brokers.setdefault(key, _memory_broker(url))
        else:
            _brokers.setdefault(key, broker_of(worker_application or application()))
    return _brokers[key]


def of_worker(app: Any) -> Broker | None:
    """Return the broker for the dispatcher of the application's worker, if it knows operations."""
    return get_broker() if app is worker_application else None


def wake(calls: Sequence[Envelope]) -> None:
    get_broker().wake(calls)
