"""``manage.py check --deploy``."""

import os
import re
import subprocess
import sys
from urllib.parse import urlsplit

import pytest
from django.conf import settings as django_settings
from pytest_django import Settings

from config import deploy_checks, readers
from deploy.local import TREE
from deploy.local.django_checks import PRODUCTION
from sekali import env
from tests.lab.services import PostgresServer


def errors_of_command(variables: dict[str, str]) -> set[str]:
    """The numbers of the platform's own errors."""
    done = subprocess.run(
        [sys.executable, "manage.py", "check", "--deploy"],
        cwd=TREE,
        env={"PATH": os.environ["PATH"], **variables},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode, done.stderr
    return set(re.findall(r"config\.E0*(\d+)", done.stderr))


@pytest.mark.slow
def test_with_nothing_set_the_command_fails(lab) -> None:
    assert {"2", "4"} <= errors_of_command({"DATABASE_URL": lab.postgres.url})


@pytest.mark.release
@pytest.mark.parametrize(("right", "number"), [("SUPERUSER", "9"), ("CREATEROLE", "10")])
def test_a_role_that_may_do_more_is_an_error(
    postgres: PostgresServer, right: str, number: str
) -> None:
    with postgres.connect() as session:
        session.execute(f"CREATE ROLE chief {right} LOGIN PASSWORD 'f9Kq2xW7'")
    try:
        address = urlsplit(postgres.url_of("postgres"))
        host = f"chief:f9Kq2xW7@{address.hostname}:{address.port}"
        url = address._replace(netloc=host).geturl()
        assert errors_of_command({**PRODUCTION, "DATABASE_URL": url}) == {number}
    finally:
        with postgres.connect() as session:
            session.execute("DROP ROLE chief")


@pytest.fixture
def safe(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> Settings:
    """The settings of a safe installation, as far as the checks below read them."""
    for name, value in PRODUCTION.items():
        setattr(settings, name, value)
    settings.DEBUG, settings.SEKALI_BEHIND_TLS, settings.SEKALI_PROXIES = False, True, 1
    settings.ALLOWED_HOSTS = ["sekali.example.org"]
    use_database(monkeypatch, PRODUCTION["DATABASE_URL"])
    return settings


def use_database(monkeypatch: pytest.MonkeyPatch, url: str) -> None:
    monkeypatch.setitem(django_settings.DATABASES, "default", readers.database("NOT_SET", url))
    del env.VARIABLES["NOT_SET"]


def errors() -> list[str | None]:
    checks = (deploy_checks.check_django, deploy_checks.check_connections)
    others = (deploy_checks.check_flower, deploy_checks.check_webhook)
    return [error.id for check in (*checks, *others) for error in check()]


def test_a_safe_installation_passes(safe: Settings) -> None:
    assert errors() == []


@pytest.mark.parametrize(
    ("name", "value", "number"),
    [
        ("DEBUG", True, 1),
        ("SECRET_KEY", "", 2),
        ("SECRET_KEY", "short", 2),
        ("SECRET_KEY", "a" * 60, 2),
        ("ALLOWED_HOSTS", ["*"], 3),
        ("SEKALI_BEHIND_TLS", False, 4),
        ("SEKALI_PROXIES", 0, 12),
        ("SEKALI_BROKER_URL", "redis://:f9Kq2@broker.example.org/0", 5),
        ("SEKALI_BROKER_URL", "sentinel://:f9Kq2@localhost;sentinel://:f9Kq2@10.0.0.2", 5),
        ("SEKALI_BROKER_URL", "amqp://guest:guest@localhost//", 6),
        ("SEKALI_LOCKS_URL", "sentinels://:f9Kq2@10.0.0.1;sentinel://:f9Kq2@10.0.0.2", 5),
        ("SEKALI_CACHE_URL", "rediss://cache.example.org/0", 7),
        ("DATABASE_URL", "postgresql://app:f9Kq2@db.example.org/sekali", 5),
        ("DATABASE_URL", "postgresql://app:f9Kq2@localhost,db.example.org/sekali", 5),
        ("DATABASE_URL", "postgresql://app:app@localhost/sekali", 6),
        ("SUPPLIER_URL", "http://supplier.example.org", 5),
        ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://collector.example.org:4318", 5),
        ("STRIPE_WEBHOOK_SECRETS", "", 11),
    ],
)
def test_each_danger_is_an_error(
    safe: Settings, monkeypatch: pytest.MonkeyPatch, name: str, value: object, number: int
) -> None:
    if name == "DATABASE_URL":
        use_database(monkeypatch, str(value))
    else:
        setattr(safe, name, value)
    assert errors() == [f"config.E{number:03}"]


def test_a_private_host_needs_no_tls_but_a_password(
    safe: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    safe.PRIVATE_HOSTS = ["broker", "postgres"]
    safe.SEKALI_BROKER_URL = "redis://:f9Kq2@broker/0"
    use_database(monkeypatch, "postgresql://app:f9Kq2@postgres/sekali")
    assert errors() == []
    safe.SEKALI_BROKER_URL = "redis://broker/0"
    assert errors() == ["config.E007"]


def test_flower_needs_a_login_on_other_hosts(safe: Settings) -> None:
    safe.FLOWER_ADDRESS = "10.0.0.1"
    assert errors() == ["config.E008"]
    safe.FLOWER_BASIC_AUTH = "admin:f9Kq2xW7"
    assert errors() == []
