"""Selects the broker by the scheme of ``BROKER_URL``."""

import os
from pkgutil import resolve_name
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from django.core.exceptions import ImproperlyConfigured

from sekali.conf import conf

if TYPE_CHECKING:
    from operations.broker.interface import Broker

_REDIS, _RABBIT = "operations.broker.redis:RedisBroker", "operations.broker.rabbitmq:RabbitBroker"
_BROKERS = {
    **dict.fromkeys(("redis", "rediss", "sentinel", "sentinels", "unix"), _REDIS),
    **dict.fromkeys(("amqp", "amqps"), _RABBIT),
    "memory": "operations.broker.memory:MemoryBroker",
}

#: The brokers, by process id and URL. A forked child keeps its parent's entry as well, because
#: deleting that entry would shut down the parent's connections.
_brokers: dict[tuple[int, str], "Broker"] = {}


def get_broker() -> "Broker":
    """Return this process's broker. A forked child gets its own, as sockets cannot be shared."""
    key = os.getpid(), conf.BROKER_URL
    if key not in _brokers:
        _brokers.setdefault(key, broker_class(conf.BROKER_URL)(conf.BROKER_URL))
    return _brokers[key]


def broker_class(url: str) -> "type[Broker]":
    """Return the broker class for the scheme of a URL.

    :raises ImproperlyConfigured: the scheme is unknown
    """
    found: type[Broker] = resolve_name(class_path(url))
    return found


def class_path(url: str) -> str:
    """Return the import path of the broker class for a URL, without importing the class.

    A system check uses this, because importing the class would load its client library.

    :raises ImproperlyConfigured: the scheme is unknown
    """
    scheme = urlsplit(url).scheme
    try:
        return _BROKERS[scheme]
    except KeyError:
        known = ", ".join(f"{name}://" for name in _BROKERS)
        raise ImproperlyConfigured(
            f"SEKALI_BROKER_URL has the scheme {scheme!r}. Choose from: {known}."
        ) from None
