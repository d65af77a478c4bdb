"""What the busiest paths send to PostgreSQL and Redis, counted between real processes and servers.

Timings vary too much to show one more statement. Raise a number here only for a stated reason.
The worker's main process is left out, since it also dispatches.
"""

import sys
import uuid
from contextlib import ExitStack

import httpx
import psycopg
import pytest

from deploy.local import TREE
from operations.celery.child.kept_sessions import IN_A_ROW
from tests.costs.meter import Cost, Meter
from tests.host.installation import HostProject
from tests.lab.fixtures import DATABASE
from tests.lab.waiting import PATIENCE, wait_until

pytestmark = pytest.mark.slow

MAX_AGES = (0, 3600)


class Installation(ExitStack):
    """A worker with one child, and a web process for each ``CONN_MAX_AGE``."""

    def start(self, lab, directory, database):
        self.db = self.enter_context(psycopg.connect(database, autocommit=True))
        self.db.execute(
            "INSERT INTO auth_user VALUES (1, '', NULL, false, 'a', '', '', '', false, true, now())"
        )
        self.broker = self.enter_context(lab.broker.client())
        self.client = self.enter_context(httpx.Client(timeout=PATIENCE, trust_env=False))
        self.web, self.child = (Meter(self, database, lab.broker.url) for _ in range(2))
        env = {"DJANGO_SETTINGS_MODULE": "tests.costs.settings", "REDIS_URL": lab.broker.url}
        env |= {"PYTHONPATH": str(TREE), "C_FORCE_ROOT": "1", "PGTZ": "UTC"}
        env |= {"PGSSLMODE": "disable", "PGGSSENCMODE": "disable", **self.child.env}
        project = self.enter_context(HostProject(lab, sys.executable, directory, database, **env))
        worker = "-m celery -A tests.costs.project worker -c 1 -l INFO --without-mingle"
        project.start(f"{worker} --without-gossip", ready="ready.")
        self.ports = {age: lab.port() for age in MAX_AGES}
        for age, port in self.ports.items():
            project.env = project.env | self.web.env | {"MAX_AGE": str(age)}
            project.start(f"-m tests.costs.web {port}", ready="ready.")

    def post(self, path, age, key):
        """Return what one request has cost the web process, and what its task the child."""
        url = f"http://127.0.0.1:{self.ports[age]}/{path}"
        headers = {"Idempotency-Key": key} if key else {}
        self.client.post(url, json={"sku": "pen"}, headers=headers).raise_for_status()
        unfinished = "SELECT state FROM operations_operation WHERE state <> 'done'"
        wait_until(lambda: not self.db.execute(unfinished).fetchall())
        done = self.db.execute("SELECT FROM operations_operation").rowcount
        wait_until(lambda: int(self.broker.get("returned") or 0) == done)
        return self.web.take(), self.child.take()

    def loop(self, method, calls):
        """Return the round trips of a transaction with many calls, to PostgreSQL and to Redis."""
        self.web.postgres.round_trips = 0
        url = f"http://127.0.0.1:{self.ports[MAX_AGES[-1]]}/loop/{method}"
        to_redis = self.client.post(url, json={"calls": calls}).raise_for_status().json()
        stored = self.db.execute("DELETE FROM operations_operation WHERE queue = 'unread'").rowcount
        assert (stored, self.broker.llen("unread")) == (calls, calls)
        self.broker.delete("unread")
        self.web.take()
        return self.web.postgres.round_trips, to_redis


@pytest.fixture(scope="module")
def installation(lab, migrated_template, tmp_path_factory):
    for server in (lab.postgres, lab.broker):
        server.start()
    lab.broker.flush()
    database = lab.postgres.create(f"{DATABASE}_costs", migrated_template)
    with Installation() as started:
        started.start(lab, tmp_path_factory.mktemp("costs"), database)
        yield started


NOTHING = Cost(0, 0, "")
#: The claim and the ending.
EMPTY_TASK = Cost(2, 0, "")
#: Also the task's own statement, and two that reset its session for the next task. The cache
#: entry is deleted before the lease is released, and again with the ending.
LEASED_TASK = Cost(5, 0, "EVALSHA DEL ZRANGE EVALSHA DEL ZRANGE")


@pytest.mark.parametrize("age", MAX_AGES)
@pytest.mark.parametrize(
    ("path", "key", "statements", "redis", "task"),
    [
        ("delay", None, 1, "LPUSH", EMPTY_TASK),
        ("endpoint", "new", 2, "LPUSH", LEASED_TASK),
        ("idempotent", None, 1, "LPUSH", EMPTY_TASK),
        # BEGIN, the key, the call (four statements in one round trip), the response, COMMIT
        ("idempotent", "new", 8, "LPUSH", EMPTY_TASK),
        # BEGIN, the key, its row, ROLLBACK, the count of repeats
        ("idempotent", "repeated", 5, "", NOTHING),
    ],
)
def test_the_cost_of_a_request_and_its_task(installation, age, path, key, statements, redis, task):
    warm_up = IN_A_ROW + 2
    costs = [
        installation.post(path, age, uuid.uuid4().hex if key == "new" else key and f"{key}-{age}")
        for _ in range(warm_up + 3)
    ]
    assert set(costs[warm_up:]) == {(Cost(statements, 0 if age else 1, redis), task)}


@pytest.mark.parametrize(
    ("method", "postgres"),
    [
        # One for each call, of which the first also has the BEGIN; COMMIT
        ("delay", 200 + 1),
        # BEGIN, the admissions of the first ten, the check, one INSERT in a savepoint, COMMIT
        ("delay_on_commit", 1 + 10 + 1 + 3 + 1),
    ],
)
def test_the_round_trips_of_a_loop_in_a_transaction(installation, method, postgres):
    """The clock stands still here. Otherwise a loop asks for admission four times a second."""
    installation.loop(method, 2)  # it connects, and declares the queue
    assert installation.loop(method, 200) == (postgres, 2)


def test_the_operation_table_gets_no_further_index(installation):
    """PostgreSQL opens each one for every write, even if it stays empty."""
    indexes = "SELECT FROM pg_index WHERE indrelid = 'operations_operation'::regclass"
    assert installation.db.execute(indexes).rowcount == 30
