"""The platform behind pgbouncer in transaction mode."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import pytest
from django.db import connection, transaction
from psycopg import sql

from inventory.models import Product, Review
from operations.models import Attempt, Operation
from operations.store.database import fetch_one
from tests.lab.pgbouncer import PoolerServer
from tests.lab.processes import Stack
from tests.lab.scripted.models import Effect
from tests.lab.threads import together
from tests.lab.waiting import wait_until
from tests.operations.api.client import new_client

pytestmark = pytest.mark.slow

StartPooler = Callable[[int], PoolerServer]

#: The settings that docs/scaling.md recommends.
_ROLE = {
    "lock_timeout": "1s",
    "idle_in_transaction_session_timeout": "2s",
    "statement_timeout": "30s",
    "default_transaction_isolation": "read committed",
}
_WAITS_FOR_REVIEWS = (
    "SELECT pid FROM pg_locks WHERE relation = 'inventory_review'::regclass AND NOT granted"
)


def give_to_role(stack: Stack, settings: dict[str, str]) -> None:
    """Give settings to the role, in the database of this test only."""
    with stack.lab.postgres.connect() as session, connection.cursor() as cursor:
        cursor.execute("SELECT current_user, current_database()")
        names = [sql.Identifier(name) for name in cursor.fetchone()]
        for name, value in settings.items():
            session.execute(
                sql.SQL("ALTER ROLE {} IN DATABASE {} SET {} = {}").format(
                    *names, sql.Identifier(name), sql.Literal(value)
                )
            )


@pytest.fixture
def pooled(stack: Stack, pooler: StartPooler) -> Callable[[dict[str, str]], Stack]:
    """Puts the pooler in front of the stack's database, with six sessions.

    The role gets its settings first, since existing sessions would not have them.
    """

    def put_between(settings: dict[str, str]) -> Stack:
        give_to_role(stack, settings)
        stack.env |= {"DATABASE_URL": pooler(6).url, "DATABASE_POOLED": "1"}
        return stack

    return put_between


@pytest.mark.release
def test_operations_are_done_once_behind_a_pooler(
    pooled: Callable[[dict[str, str]], Stack],
) -> None:
    """Operations are accepted, retried, renewed, rescued and settled."""
    stack = pooled(_ROLE)
    stack.start(workers=0, sandbox=False)
    stack.add_worker(concurrency=3)
    scripts = [["ok"]] * 12 + [["dependency", "ok"], ["kill", "ok"], ["sleep:4"], ["bug", "ok"]]
    with new_client(stack.api_url) as client:
        for number, script in enumerate(scripts):
            body = {"script": script, "on": f"r{number % 5}", "label": str(number)}
            for _ in range(2):
                assert client.post(body=body, key=str(number)).status_code in (200, 202)
    wait_until(
        lambda: Operation.objects.filter(state="done").count() == len(scripts),
        timeout=60,
        message="not all operations are done",
    )
    assert Effect.objects.count() == Operation.objects.count() == len(scripts)
    outcomes = Attempt.objects.exclude(outcome="done").values_list("outcome", flat=True)
    assert sorted(outcomes) == ["lost", "retry", "retry"]


def test_a_pooler_is_noticed_without_any_setting(pooler, monkeypatch, settings):
    settings.SEKALI_ROLE = "dispatcher"
    count = "SELECT count(*) AS n FROM pg_prepared_statements"
    assert fetch_one(count, {}, prepared=True) == {"n": 1}
    connection.close()
    monkeypatch.setitem(connection.settings_dict, "PORT", urlsplit(pooler(1).url).port)
    monkeypatch.setitem(connection.settings_dict, "OPTIONS", {})
    assert fetch_one(count, {}, prepared=True) == {"n": 0}
    connection.close()


def test_an_idempotent_view_runs_once_for_simultaneous_repeats(pooled):
    stack = pooled({})
    stack.add_api()
    Product.objects.create(sku="pen", price_minor=1, currency="eur")
    with new_client(stack.api_url) as client, ThreadPoolExecutor(1) as pool:

        def send(key):
            return client.post("/api/v1/reviews", {"sku": "pen", "text": "Good."}, key=key)

        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("SET LOCAL idle_in_transaction_session_timeout = 0")
            cursor.execute("LOCK inventory_review")
            first = pool.submit(send, "held")
            wait_until(lambda: fetch_one(_WAITS_FOR_REVIEWS, {}))
            assert together(6, lambda _: send("held").status_code) == [409] * 6
        assert first.result().status_code == 201
        assert together(8, lambda _: send("held").text) == [first.result().text] * 8
        assert set(together(12, lambda n: send(f"race-{n % 3}").status_code)) <= {201, 409}
    assert Review.objects.count() == Operation.objects.count() == 4
