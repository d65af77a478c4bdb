"""Translates ``SEKALI_BROKER_URL`` into the settings of a Celery application."""

import ssl
from typing import Any
from urllib.parse import parse_qsl, urlencode, urlsplit

from kombu.transport import TRANSPORT_ALIASES

from sekali.conf import Conf
from sekali.redis_urls import completed, uses_tls

#: Separates Sekali's queues, keys and channels from the project's.
PREFIX = "sekali."


def of_broker(conf: Conf, prefix: str = PREFIX) -> dict[str, Any]:
    """Return the settings for connections to the broker, with its TLS and sentinels.

    :param prefix: begins the names of kombu's own keys in Redis
    """
    settings = _rabbitmq(conf) if conf.BROKER_URL.startswith("amqp") else _redis(conf, prefix)
    return {
        **settings,
        # Celery prefers $CELERY_BROKER_URL to ``broker_url``, but not to these two settings.
        **dict.fromkeys(("broker_read_url", "broker_write_url"), settings["broker_url"]),
        "broker_connection_timeout": 2,
        "broker_heartbeat": 10,
        "broker_connection_retry_on_startup": True,
        "broker_connection_max_retries": None,
        # Reconnect after a channel error too, since RabbitMQ closes only the channel when an
        # acknowledgement is overdue.
        "broker_channel_error_retry": True,
        # Make the control and event queues exclusive, since RabbitMQ 4.3 rejects other transient
        # queues.
        "control_queue_exclusive": True,
        "event_queue_exclusive": True,
    }


def _rabbitmq(conf: Conf) -> dict[str, Any]:
    # Require a valid certificate for the host's name, since kombu accepts any by default.
    tls = {
        "cert_reqs": ssl.CERT_REQUIRED,
        "ca_certs": conf.BROKER_CA_CERTS or None,
        "server_hostname": None,
    }
    # Not ``broker_transport``, which kombu drops when it switches to another node.
    TRANSPORT_ALIASES["amqps"] = "operations.engine.broker.rabbitmq_tls:SSLTransport"
    return {
        "broker_url": conf.BROKER_URL,
        "broker_use_ssl": conf.BROKER_URL.startswith("amqps") and tls,
        "broker_transport_options": {
            "read_timeout": _timeout(conf),
            "write_timeout": _timeout(conf),
            "confirm_publish": True,
        },
    }


def _redis(conf: Conf, prefix: str) -> dict[str, Any]:
    """Translate a URL in redis-py's form, which leases and the cache share, into kombu's."""
    from redis import connection  # noqa: PLC0415  (see ``lazy``)

    full = completed(conf.BROKER_URL, conf)
    servers = [urlsplit(url) for url in full.split(";")]
    query = {name: value for each in servers for name, value in parse_qsl(each.query)}
    scheme = servers[0].scheme
    login = max("".join(each.netloc.rpartition("@")[:2]) for each in servers)
    path = max(each.path for each in servers)
    if scheme == "unix":
        url = f"redis+socket://{login}{path}?virtual_host={query.get('db', 0)}"
    else:
        start = f"{scheme.replace('sentinels', 'sentinel')}://{login}"
        path = f"/{query['db']}" if "db" in query else path
        url = ";".join(start + each.netloc.rpartition("@")[2] + path for each in servers)
    tls: dict[str, Any] = {}
    if uses_tls(full):
        typed = connection.parse_url(f"rediss://?{urlencode(query)}")
        tls = {name: value for name, value in typed.items() if name.startswith("ssl_")}
    options = {
        **{f"{key}_key": prefix + key for key in ("unacked", "unacked_index", "unacked_mutex")},
        "unacked_restore_throttle": 1,
        "socket_timeout": _timeout(conf),
        "socket_connect_timeout": 1.0,
        "socket_keepalive": True,
        "health_check_interval": 5,
        # Use one Redis list per queue. Priorities apply when a worker claims a call in PostgreSQL.
        "priority_steps": [0],
        "master_name": query.get("master_name"),
        "sentinel_kwargs": {
            "username": query.get("sentinel_username"),
            "password": query.get("sentinel_password"),
            "socket_timeout": 1.0,
            "socket_connect_timeout": 1.0,
            # Don't retry a sentinel that is down, so that redis-py asks the next one at once.
            "retry": None,
            "ssl": bool(tls),
            **tls,
        },
    }
    return {"broker_url": url, "broker_use_ssl": tls or False, "broker_transport_options": options}


def _timeout(conf: Conf) -> float:
    """Return the socket timeout, which must outlast a consumer's blocking read of one second."""
    return max(conf.SEKALI_PUBLISH_TIMEOUT, 5)
