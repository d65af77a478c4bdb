"""A project with ``SEKALI_REDIS_URL = "memory://"``: its tests, commands and workers."""

import shutil
import sys
from pathlib import Path

import pytest

from deploy.local import TREE
from tests.host.installation import HostProject, commands
from tests.lab.closed_port import CLOSED_PORT

pytestmark = pytest.mark.slow


@pytest.fixture
def host(lab, postgres, tmp_path):
    path = shutil.copytree(Path(__file__).parent / "project", tmp_path / "project")
    env = {"REDIS_URL": f"redis://127.0.0.1:{CLOSED_PORT}/0", "PYTHONPATH": str(TREE)}
    with HostProject(lab, sys.executable, path, postgres.create("in_memory"), **env) as project:
        project.append("shop/settings.py", SETTINGS)
        project.append(
            "shop/celery.py", "from operations.celery import make_durable\nmake_durable(app)"
        )
        project.append("parcels/tasks.py", TASKS)
        yield project


SETTINGS = """
INSTALLED_APPS += ["operations", "locks", "parcels"]
SEKALI_REDIS_URL = "memory://"
del CACHES, CELERY_RESULT_BACKEND
"""
TASKS = """
from decimal import Decimal
from celery import shared_task
from locks import leased
from locks.cache import CacheEntry
from operations import Dependency, operation

prices = {"pen": Decimal(1)}
def load(sku: str):
    return prices[sku]
PRICE = CacheEntry("price", key="{sku}", load=load, ttl=60, hot=lambda: [{"sku": "pen"}])
SUPPLIER = Dependency("supplier", connect_timeout=2, total_timeout=10, failures=[OSError])
OPTIONS = {"resource": "{sku}", "invalidates": [PRICE.on(sku="{sku}")], "rate": "100/s"}

@shared_task(sekali=OPTIONS)
@leased("prices", ttl=300, if_held="skip")
def reprice(sku, price):
    with SUPPLIER.call():
        prices[sku] = Decimal(price)
    return PRICE.get(sku=sku)

@operation(**OPTIONS)
def set_price(sku: str, price: int) -> None:
    prices[sku] = Decimal(price)
"""
TESTS = """
import re
from contextlib import suppress
import pytest
from django.contrib import admin
from django.core.management import call_command
from django.urls import reverse
from locks import Lease
from operations import NotReady, testing
from operations.operators.diagnostics.exporter.collector import SekaliCollector
from operations.http import rate_limits
from parcels.tasks import PRICE, SUPPLIER, reprice, set_price

@pytest.fixture(autouse=True)
def no_warnings(caplog):
    yield
    logged = [each.getMessage() for each in caplog.get_records("call") if each.levelno > 20]
    expected = "circuit_breaker_changed|Connection refused"  # by Celery's own broker
    expected += "|cached_value_changed"  # JSON turns the price into text
    assert [line for line in logged if not re.search(expected, line)] == []

@pytest.mark.parametrize("price", [
    pytest.param("2", marks=pytest.mark.django_db),
    pytest.param("7", marks=pytest.mark.django_db(transaction=True)),
])
def test_a_leased_task(price):
    reprice.delay("pen", price)
    testing.drain()
    assert PRICE.get(sku="pen") == price

def test_an_operation_that_commits(transactional_db):
    set_price.enqueue("pen", 3)
    testing.drain()
    assert PRICE.get(sku="pen") == "3"

def test_without_a_database():
    assert reprice("pen", 4) == "4"

def test_http_rate_limits(settings):
    settings.SEKALI_RATE_LIMIT, settings.SEKALI_RATE_WINDOW = 2, 600
    refused = [bool(rate_limits.count_write(owner, "kind")) for owner in (1, 1, 1, 2)]
    assert refused == [False, False, True, False]

def test_commands(transactional_db, capsys):
    with Lease("held-here", ttl=300):
        for line in (
            "leases", "sekali services list", "warm_cache", "caches --state", "caches --compare",
            "caches --compare --all",
        ):
            call_command(*line.split())
    assert "held-here" in capsys.readouterr().out

def test_metrics(transactional_db):
    (sources,) = (each for each in SekaliCollector().collect() if each.name.endswith("source_up"))
    assert {each.labels["source"] for each in sources.samples if not each.value} <= {"broker"}

def test_admin(transactional_db, client, django_user_model):
    client.force_login(django_user_model.objects.create(is_staff=True, is_superuser=True))
    for meta in (model._meta for model in admin.site._registry):
        url = reverse(f"admin:{meta.app_label}_{meta.model_name}_changelist")
        page = client.get(url, follow=True)
        assert page.status_code == 200
        assert "not respond" not in page.text

def test_a_breaker_opens():
    with suppress(NotReady):
        for _ in range(100):
            with suppress(OSError), SUPPLIER.call():
                raise OSError
    assert SUPPLIER.status().state in ("open", "half-open")
"""


def test_a_projects_tests_need_no_redis(host, postgres):
    host.append("test_shop.py", TESTS)
    host.manage("makemigrations", "people")
    postgres.create("test_in_memory")
    flags = ("--ds=shop.settings", "--reuse-db", "-p", "no:schemathesis")
    assert "9 passed" in host.run("-m", "pytest", *flags, "test_shop.py")


@pytest.mark.release
def test_workers_and_the_deployment_check_warn(host, broker):
    host.env["REDIS_URL"] = broker.url
    host.shell(commands("makemigrations people -v0", "migrate -v0"))
    assert "locks.W003" not in host.attempt("manage.py", "check").stderr
    assert "locks.W003" in host.attempt("manage.py", "check", "--deploy").stderr
    report = host.attempt("manage.py", "doctor").stdout
    assert "locks.W003" in report
    assert "Cannot check" not in report

    host.start("-m celery -A shop worker -c1 --without-mingle", ready="locks.W003")
    tasks = "from parcels.tasks import *; "
    assert host.shell(tasks + "print(reprice.delay('pen', 5).get(timeout=120))").strip() == "5"
    host.shell(tasks + "set_price.enqueue('pen', 6).wait(timeout=120)")

    # Operations don't use the broker of an eager application.
    host.append("shop/settings.py", "CELERY_TASK_ALWAYS_EAGER = True")
    ended = host.attempt("manage.py", "sekali_worker", "-c1")
    assert ended.returncode == 1
    assert "No message can reach this worker" in ended.stderr
    host.env["SEKALI_BROKER_URL"] = broker.url
    host.start("manage.py sekali_worker -c1", ready="locks.W003")
    host.shell(tasks + "set_price.enqueue('pen', 7).wait(timeout=120)")
