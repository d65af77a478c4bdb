"""Checks of ``manage.py check --deploy``: settings that are not safe in production.

Django's own checks give warnings. These are errors, so the command fails.
"""

import ipaddress
from collections.abc import Iterator
from typing import Any
from urllib.parse import unquote, urlsplit

from django.conf import settings
from django.core.checks import CheckMessage, Error
from django.core.exceptions import ImproperlyConfigured
from django.db import DatabaseError, connection

from sekali.conf import conf

_SERVERS = ("BROKER_URL", "LOCKS_URL", "CACHE_URL")
_SERVICES = ("SUPPLIER_URL", "STRIPE_API_BASE", "OTEL_EXPORTER_OTLP_ENDPOINT")
_PLAIN = {"amqp", "http", "postgresql", "redis", "sentinel"}
_ROLE = """
SELECT current_setting('is_superuser') = 'on',
    has_table_privilege(to_regclass('operations_auditentry')::oid, 'TRUNCATE')
    OR has_schema_privilege(current_schema(), 'CREATE')
    -- It could give itself more rights, or run programs on the server.
    OR (SELECT rolcreaterole FROM pg_roles WHERE rolname = current_user)
    OR pg_has_role('pg_execute_server_program', 'USAGE')
    OR pg_has_role('pg_write_server_files', 'USAGE')
"""
_ENCRYPTED_SSLMODES = {"require", "verify-ca", "verify-full"}
#: Passwords that somebody else tries first. So is the user's name.
_DEFAULT_PASSWORDS = {
    *("admin", "changeme", "default", "example", "guest", "password", "postgres", "rabbitmq"),
    *("redis", "root", "secret", "sekali", "test", "valkey", "123456"),
}


def check_django(**_: Any) -> list[CheckMessage]:
    """The settings that Django's security rests on."""
    problems: list[CheckMessage] = []
    if settings.DEBUG:
        problems.append(_error(1, "DEBUG is on.", "It shows settings and data to every visitor."))
    if not _is_strong(_secret_key()):
        hint = "Generate 50 random characters. It signs sessions."
        problems.append(_error(2, "SECRET_KEY is missing or weak.", hint))
    if "*" in settings.ALLOWED_HOSTS:
        hint = "List your host names, or links in responses can be forged."
        problems.append(_error(3, "ALLOWED_HOSTS contains *.", hint))
    if not conf.BEHIND_TLS:
        hint = "Put a proxy with TLS in front, which sets X-Forwarded-Proto, and set BEHIND_TLS=1."
        problems.append(_error(4, "BEHIND_TLS is not set.", hint))
    elif not conf.SEKALI_PROXIES:
        hint = "All clients would have the address of the proxy, and share its limit of logins."
        problems.append(_error(12, "SEKALI_PROXIES is 0, but a proxy is in front.", hint))
    return problems


def check_connections(**_: Any) -> list[CheckMessage]:
    """Other hosts are reached with TLS, and no server has a default password."""
    problems: list[CheckMessage] = []
    for name, scheme, host, user, password in _connections():
        if scheme in _PLAIN and not _is_local(host) and host not in settings.PRIVATE_HOSTS:
            hint = (
                "Use TLS: whoever reads the network reads passwords and data. If nobody can, name "
                "the host in PRIVATE_HOSTS."
            )
            problems.append(_error(5, f"{name} is not encrypted.", hint))
        if password and (password.lower() in _DEFAULT_PASSWORDS or password == user):
            problems.append(_error(6, f"{name} has a default password.", "Set a random one."))
        if not password and name not in _SERVICES and not _is_local(host):
            problems.append(_error(7, f"{name} has no password.", "Set a random one."))
    return problems


def check_flower(**_: Any) -> list[CheckMessage]:
    """Flower can stop workers, so other hosts reach it only with a login."""
    has_login = settings.FLOWER_BASIC_AUTH or settings.FLOWER_AUTH
    if _is_local(settings.FLOWER_ADDRESS) or has_login:
        return []
    return [_error(8, "Flower requires no login.", "Set FLOWER_BASIC_AUTH=user:password.")]


def check_webhook(**_: Any) -> list[CheckMessage]:
    """Without a secret every event of Stripe is refused."""
    if settings.STRIPE_WEBHOOK_SECRETS:
        return []
    hint = "Create a webhook at Stripe (purchases/README.md), and set its signing secret."
    return [_error(11, "STRIPE_WEBHOOK_SECRETS is not set.", hint)]


def check_database_role(**_: Any) -> list[CheckMessage]:
    """The platform needs neither a superuser nor the owner of the tables.

    Without a database nothing is checked.
    """
    session = connection.copy()
    try:
        with session.cursor() as cursor:
            cursor.execute(_ROLE)
            is_superuser, may_do_more = cursor.fetchone()
    except DatabaseError:
        return []
    finally:
        session.close()
    if is_superuser:
        hint = "A superuser can read files of the server and run programs on it."
        return [_error(9, "DATABASE_URL names a superuser.", hint)]
    if may_do_more:
        hint = (
            "Use a role of its own, with the rights of 'manage.py grant_roles --runtime'. A "
            "database from before PostgreSQL 15 also needs "
            "REVOKE CREATE ON SCHEMA public FROM PUBLIC."
        )
        return [_error(10, "DATABASE_URL names a role that may do more than it needs.", hint)]
    return []


def _connections() -> Iterator[tuple[str, str, str, str, str]]:
    """Yield name, scheme, host, user and password of each server."""
    for name in (*_SERVERS, *_SERVICES):
        # A URL of sentinels has several parts.
        for url in filter(None, getattr(conf if name in _SERVERS else settings, name).split(";")):
            parts = urlsplit(url)
            user, password = unquote(parts.username or ""), unquote(parts.password or "")
            # Leases and cache begin with "sentinels" instead.
            has_tls = name == "BROKER_URL" and conf.BROKER_SENTINEL_TLS
            scheme = parts.scheme + ("s" if has_tls and parts.scheme == "sentinel" else "")
            yield name, scheme, parts.hostname or "", user, password
    database = settings.DATABASES["default"]
    is_encrypted = database["OPTIONS"].get("sslmode") in _ENCRYPTED_SSLMODES
    scheme = "postgresqls" if is_encrypted else "postgresql"
    for host in database["HOST"].split(","):
        yield "DATABASE_URL", scheme, host, database["USER"], database["PASSWORD"]


def _is_local(host: str) -> bool:
    """Whether the address is on this machine: its name, its loopback, or a socket."""
    if host in {"", "localhost"} or host.startswith("/"):
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def _secret_key() -> str:
    try:
        return str(settings.SECRET_KEY)
    except ImproperlyConfigured:
        return ""


def _is_strong(key: str) -> bool:
    return len(key) >= 50 and len(set(key)) >= 10 and not key.startswith("django-insecure-")


def _error(number: int, message: str, hint: str) -> Error:
    return Error(message, hint=hint, id=f"config.E{number:03}")


ALL = (check_django, check_connections, check_flower, check_webhook, check_database_role)
