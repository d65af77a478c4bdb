"""A project's pytest suite starts one worker for all its tests."""

import shutil
import sys
from pathlib import Path

import pytest

from deploy.local import TREE
from tests.host.installation import HostProject

pytestmark = pytest.mark.slow

TESTS = """
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
import psycopg
import pytest
from celery import Celery
from celery.contrib.testing.worker import start_worker
from django.contrib.auth.models import Group
from django.db import connection
from operations.celery import make_durable
from operations.models import Operation
from tests.lab.waiting import wait_until

app = Celery("shop", broker=os.environ["REDIS_URL"], backend=os.environ["REDIS_URL"])
make_durable(app)

@app.task(name="greet", sekali={"resource": "greeting"})
def greet(name):
    return f"Hello, {name}"

@pytest.fixture(scope="session", autouse=True)
def worker():  # like Celery's own fixture, this starts before the test database is set up
    with start_worker(app, perform_ping_check=False, shutdown_timeout=60):
        yield

@pytest.mark.django_db(transaction=True)
def test_with_the_database():
    assert greet.apply_async(["Ada"], countdown=0.1).get(timeout=60) == "Hello, Ada"
    assert Operation.objects.get().epoch

@pytest.mark.django_db(transaction=True)
def test_the_database_is_flushed_after_a_deadlock():
    def lock_in_the_other_order():  # as a statement of the worker may
        with suppress(psycopg.errors.DeadlockDetected), other:  # either side may lose
            wait_until(lambda: other.execute("SELECT FROM pg_locks WHERE NOT granted").rowcount)
            other.execute("LOCK auth_group IN ACCESS SHARE MODE")

    Group.objects.create(name="red")
    other = psycopg.connect(dbname=connection.settings_dict["NAME"])
    other.execute("LOCK django_session IN ACCESS SHARE MODE")
    with ThreadPoolExecutor() as threads:
        locking = threads.submit(lock_in_the_other_order)
        connection.ops.execute_sql_flush(["TRUNCATE auth_group, django_session CASCADE"])
        locking.result()
    assert not Group.objects.exists()

def test_without_the_database():
    assert greet.delay("Bob").get(timeout=60) == "Hello, Bob"
"""


@pytest.mark.in_ci("database")
@pytest.mark.parametrize(
    ("tests", "count"), [("database", 3), ("without", 1)], ids=["database", "without"]
)
def test_its_calls_run_and_the_development_database_stays_empty(
    lab, postgres, broker, tmp_path, tests, count
):
    path = shutil.copytree(Path(__file__).parent / "project", tmp_path / "project")
    env = {"REDIS_URL": broker.url, "PYTHONPATH": str(TREE), "CELERY_SKIP_CHECKS": "1"}
    with HostProject(lab, sys.executable, path, postgres.create("host_session"), **env) as host:
        host.append("shop/settings.py", 'INSTALLED_APPS += ["operations", "locks"]')
        host.append("test_shop.py", TESTS)
        host.manage("makemigrations", "people")
        host.manage("migrate")
        postgres.create("test_host_session")
        flags = ("--ds=shop.settings", "--nomigrations", "--reuse-db", "-p", "no:schemathesis")
        output = host.run("-m", "pytest", *flags, "-k", tests, "test_shop.py")
        assert f"{count} passed" in output
        assert "Exception in thread" not in output
        counts = "print(Node.objects.count(), Operation.objects.count())"
        assert host.shell(f"from operations.models import *; {counts}").strip() == "0 0"
