"""Derives the address of an application's broker, which names the deployment of its calls.

A *deployment* is the processes of one environment that share a broker.
"""

import re
from functools import lru_cache
from typing import Any
from weakref import WeakKeyDictionary

from django.core.signals import setting_changed
from kombu.utils.url import url_to_parts

from operations.store.accepting import deployments

#: Schemes that reach the same server through another client, or with TLS.
_SCHEMES = {"pyamqp": "amqp", "librabbitmq": "amqp", "amqps": "amqp", "rediss": "redis"}
_PORTS = {"amqp": 5672, "redis": 6379, "sentinel": 26379}
#: The transport options that keep two projects apart behind one URL.
_NAMESPACES = ("master_name", "global_keyprefix", "region", "queue_name_prefix")

#: Each application's broker URL and transport options, after what they were read from.
_known: WeakKeyDictionary[Any, tuple[object, Any, Any]] = WeakKeyDictionary()
setting_changed.connect(lambda **_: _known.clear(), weak=False)


def add(app: Any) -> None:
    """Note that this process serves the application's deployment, without reading ``app.conf``."""
    deployments.applications[app] = address_of


def deployment_of(app: Any) -> str:
    return deployments.name_for(address_of(app))


def url_of(app: Any) -> Any:
    return _settings_of(app)[0]


def _settings_of(app: Any) -> tuple[Any, Any]:
    """Return the broker's URL and transport options, which Celery is slow to look up.

    They are read again after ``override_settings()``, or an assignment to ``app.conf``.
    """
    conf = app.conf
    if type(conf.changes) is not dict:  # Celery has not loaded the configuration yet
        return conf.broker_write_url, conf.broker_transport_options
    source = id(conf), len(conf.maps), dict(conf.changes)
    known = _known.get(app)
    if known is None or known[0] != source:
        known = _known[app] = source, conf.broker_write_url, conf.broker_transport_options
    return known[1:]


def urls_of(app: Any) -> list[str]:
    """Return the broker's URLs. Celery's setting has one URL, a list, or URLs with semicolons."""
    return _split(url_of(app))


def _split(url: Any) -> list[str]:
    given = url or "amqp://"
    return given.split(";") if isinstance(given, str) else list(given)


def address_of(app: Any) -> str:
    """Return the broker's address without credentials, such as ``redis://localhost:6379/0``.

    The address is the same whatever the order of the URLs, and whether or not they spell out
    defaults. Rows hold this text, so a release that changed it would strand the calls that are
    waiting.
    """
    url, options = _settings_of(app)
    words, options = [nodes_of(_split(url))], options or {}
    words += [f"{name}={options[name]}" for name in filter(options.get, _NAMESPACES)]
    if queues := options.get("predefined_queues"):
        # On SQS, only the queues' URLs tell one account or environment from another. Use a single
        # queue, so that adding a queue doesn't change the address.
        default = queues.get(app.conf.task_default_queue) or next(iter(queues.values()))
        words.append(f"queue={default.get('url')}")
    return " ".join(words)


def nodes_of(urls: list[str]) -> str:
    return ";".join(sorted(set(map(_node, filter(None, urls)))))


@lru_cache(maxsize=64)
def _node(url: str) -> str:
    parts = url_to_parts(re.sub("://[^?]*@", "://", url if "://" in url else f"amqp://{url}"))
    scheme = _SCHEMES.get(parts.scheme, parts.scheme)
    host = parts.hostname or ""
    if host in ("127.0.0.1", "::1") or (not host and scheme in _PORTS):
        host = "localhost"
    port = parts.port or _PORTS.get(scheme)
    path = (parts.path or "").strip("/") or ("0" if scheme in ("redis", "sentinel") else "")
    # With a Unix socket, the path names the socket and this parameter names the database.
    if database := parts.query.get("virtual_host"):
        path += f"/{database}"
    return f"{scheme}://{host}{f':{port}' if port else ''}{f'/{path}' if path else ''}"
