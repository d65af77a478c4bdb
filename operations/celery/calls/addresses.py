"""Derives the address of an application's broker, which names the deployment of its calls.

A *deployment* is the processes of one environment that share a broker.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache
from typing import Any

from kombu.utils.url import url_to_parts

from operations.store.accepting import deployments

#: Schemes that reach the same server through another client, or with TLS.
_SCHEMES = {"pyamqp": "amqp", "librabbitmq": "amqp", "amqps": "amqp", "rediss": "redis"}
_PORTS = {"amqp": 5672, "redis": 6379, "sentinel": 26379}
#: The transport options that keep two projects apart behind one URL.
_NAMESPACES = ("master_name", "global_keyprefix", "region", "queue_name_prefix")

_known: ContextVar[tuple[Any, Any] | None] = ContextVar("broker_url", default=None)


def add(app: Any) -> None:
    """Note that this process serves the application's deployment, without reading ``app.conf``."""
    deployments.applications[app] = address_of


def deployment_of(app: Any) -> str:
    return deployments.name_for(address_of(app))


def url_of(app: Any) -> Any:
    known = _known.get()
    return known[1] if known and known[0] is app else app.conf.broker_write_url


@contextmanager
def knowing(app: Any, url: Any) -> Iterator[None]:
    """Cache the application's broker URL inside the block.

    Reading the URL from Celery's configuration takes a twentieth of a call's time.
    """
    token = _known.set((app, url))
    try:
        yield
    finally:
        _known.reset(token)


def urls_of(app: Any) -> list[str]:
    """Return the broker's URLs. Celery's setting has one URL, a list, or URLs with semicolons."""
    given = url_of(app) or "amqp://"
    return given.split(";") if isinstance(given, str) else list(given)


def address_of(app: Any) -> str:
    """Return the broker's address without credentials, such as ``redis://localhost:6379/0``.

    The address is the same whatever the order of the URLs, and whether or not they spell out
    defaults. Rows hold this text, so a release that changed it would strand the calls that are
    waiting.
    """
    options = app.conf.broker_transport_options or {}
    words = [nodes_of(urls_of(app))]
    words += [f"{name}={options[name]}" for name in _NAMESPACES if options.get(name)]
    if queues := options.get("predefined_queues"):
        # On SQS, only the queues' URLs tell one account or environment from another. Use a single
        # queue, so that adding a queue doesn't change the address.
        default = queues.get(app.conf.task_default_queue) or next(iter(queues.values()))
        words.append(f"queue={default.get('url')}")
    return " ".join(words)


def nodes_of(urls: list[str]) -> str:
    return ";".join(sorted({_node(url) for url in urls if url}))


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
