"""A job leaves an event loop running in its process. The later calls must still run."""

import asyncio
import threading

import psycopg
import pytest

from operations.store.database import left_loop
from tests.lab.durable import shop_project
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow

WORKERS = {
    "celery": "-m celery -A shop:app worker -c 1 -l INFO --without-mingle",
    "sekali": "manage.py sekali_worker -c 1",
    "threads": "manage.py sekali_worker -c 1 --threads 1",
}
SETTINGS = """
SEKALI_SOFT_TIME_LIMIT, SEKALI_TIME_LIMIT = 200, 300
SEKALI_MIDDLEWARE = ["operations.middleware.Locale"]
"""


@pytest.mark.in_ci("celery-atomic-False", "sekali-operation-True")
@pytest.mark.parametrize(
    ("worker", "first", "may_query"),
    [
        ("celery", "plain", False),
        ("celery", "atomic", False),
        ("celery", "step", True),
        ("celery", "early", True),
        ("sekali", "early", True),
        ("sekali", "operation", False),
        ("sekali", "operation", True),
        ("threads", "operation", True),
    ],
)
def test_later_calls_run(lab, database, broker, tmp_path, worker, first, may_query):
    env = {"REDIS_URL": broker.url, "DURABLE": "1", "C_FORCE_ROOT": "1"}
    env |= {"DJANGO_ALLOW_ASYNC_UNSAFE": "1"} if may_query else {}
    env |= {"START_EARLY": "1"} if first == "early" else {}
    with (
        shop_project(lab, tmp_path, database, **env) as shop,
        psycopg.connect(database, autocommit=True) as db,
    ):

        def send(calls):
            shop.shell(f"from shop.browser import *; {calls}")
            wait_until(
                lambda: not select("kind FROM operations_operation WHERE due_at IS NOT NULL")
            )

        def select(sql):
            return sorted(value for (value,) in db.execute(f"SELECT {sql}"))

        shop.append("shop/settings.py", SETTINGS)
        shop.append("shop/operations.py", "import shop.browser")
        shop.append("shop/__init__.py", 'app.conf.imports = ["shop.browser"]')
        process = shop.start(WORKERS[worker], ready="ready")
        send(f"first_{first}.delay()" if worker == "celery" else "first_operation.enqueue()")
        # Sekali must connect again beside the loop.
        others = "pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
        select(f"pg_terminate_backend(pid) FROM {others} AND application_name ~ 'sekali'")

        if worker == "celery":
            calls = "not_durable.delay(); (plain.s() | atomic.s()).delay(); retries.delay()"
            calls += "; queries.delay()"
            expected = ["first", "not_durable", "plain", "atomic", "retries", "retries", "called"]
        else:
            calls = "later_operation.enqueue(); async_operation.enqueue()"
            expected = ["first", "operation"]
        send(calls)

        seen = sorted((shop.path / "seen").read_text().splitlines())
        assert seen == sorted(f"{name} True" for name in expected), process.output()
        written = {*expected} - {"not_durable", "called"} if may_query else {"first"}
        rows = select("name FROM auth_group WHERE name LIKE 'new %'")
        assert rows == sorted(f"new {name}" for name in written)
        # Django refuses a job's own query, as on plain Celery.
        errors = select("kind || ' ' || error_type FROM operations_deadletter")
        refused = "celery:shop.browser.queries SynchronousOnlyOperation"
        is_refused = worker == "celery" and not may_query
        assert errors == [refused] * is_refused, process.output()
        others = select("outcome FROM operations_attempt WHERE outcome <> 'done'")
        assert others == ["dead"] * is_refused + ["retry"] * (worker == "celery")


@pytest.mark.parametrize("is_green", [False, True])
def test_the_loop_of_another_greenlet_is_not_hidden(monkeypatch, is_green):
    async def look():
        with left_loop.hidden():
            inside = asyncio._get_running_loop()
        return inside is asyncio.get_running_loop()

    if is_green:  # as gevent and eventlet do
        monkeypatch.setattr(threading, "get_ident", lambda real=threading.get_ident: real())
    assert asyncio.run(look()) == is_green


def test_a_coroutine_gets_its_loop_back_where_sekali_hides_another():
    """As in an ``on_commit`` callback that calls ``asyncio.run()``."""

    async def query():
        with left_loop.hidden():
            pass
        return asyncio._get_running_loop()

    with left_loop.hidden():
        assert asyncio.run(query()) is not None
