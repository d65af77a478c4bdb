"""A call has one ending, and everybody sees the same."""

import json
import re
from contextlib import ExitStack

import pytest
import redis

from deploy.grafana.generate import DASHBOARDS
from tests.differential.deployments import SERVICE, ServiceDeployment, read
from tests.lab import promql
from tests.lab.fixtures import make_available
from tests.lab.waiting import PATIENCE, poll, wait_until

pytestmark = pytest.mark.release

#: A row is a task of ``service.endings``. ``plain`` is the state of its result on plain Celery, and
#: the other columns are what its observers say with ``make_durable()``. The metrics count attempts.
TABLE = """
                        plain    result   events   stored     rest       metrics     cache
returns                 SUCCESS  SUCCESS  SUCCESS  done       done       done        fresh
returns_atomically      SUCCESS  SUCCESS  SUCCESS  done       done       done        fresh
returns_no_json         FAILURE  FAILURE  FAILURE  dead       dead       dead        fresh
raises                  FAILURE  FAILURE  FAILURE  dead       dead       dead        fresh
raises_as_expected      FAILURE  FAILURE  FAILURE  failed     failed     refused     fresh
is_refused              FAILURE  FAILURE  FAILURE  failed     failed     refused     fresh
retries                 SUCCESS  SUCCESS  SUCCESS  done       done       done,retry  fresh
runs_out_of_retries     FAILURE  FAILURE  FAILURE  dead       dead       dead,retry  fresh
has_an_inner_retry      RETRY    RETRY    RETRY    dead       dead       dead        fresh
is_not_ready            FAILURE  SUCCESS  SUCCESS  done       done       done        fresh
ignores                 PENDING  PENDING  STARTED  done       done       done        fresh
reports_a_failure       FAILURE  FAILURE  STARTED  dead       dead       dead        fresh
rejects                 FAILURE  FAILURE  FAILURE  dead       dead       dead        fresh
is_replaced             SUCCESS  SUCCESS  SUCCESS  done       done       done        fresh
replacement_fails       FAILURE  FAILURE  FAILURE  done       dead       done        fresh
replacement_breaks_off  FAILURE  FAILURE  STARTED  done       dead       done        fresh
replacement_waits       PENDING  PENDING  STARTED  done       pending    done        fresh
is_async                PENDING  PENDING  SUCCESS  done       done       done        fresh
times_out               FAILURE  FAILURE  FAILURE  dead       dead       dead        fresh
is_lost_once            FAILURE  SUCCESS  SUCCESS  done       done       done,lost   fresh
is_lost_for_good        FAILURE  FAILURE  FAILURE  dead       dead       lost        fresh
is_terminated           REVOKED  REVOKED  REVOKED  cancelled  cancelled  revoked     fresh
expires                 REVOKED  REVOKED  REVOKED  cancelled  cancelled  -           fresh
is_cancelled_in_queue   REVOKED  REVOKED  REVOKED  cancelled  cancelled  -           fresh
"""
COLUMNS, *LINES = map(str.split, TABLE.strip().splitlines())
EXPECTED = {name: dict(zip(COLUMNS, cells, strict=True)) for name, *cells in LINES}
WITHOUT_BACKEND = {
    # Plain Celery fails this one only as it writes to a backend. ``get()`` raises on both sides.
    "returns_no_json": EXPECTED["returns"] | {"plain": "FAILURE", "result": "FAILURE"},
    "has_an_inner_retry": EXPECTED["has_an_inner_retry"] | {"result": "FAILURE"},
    "is_async": EXPECTED["is_async"] | {"result": "SUCCESS"},
    "replacement_breaks_off": EXPECTED["replacement_breaks_off"] | {"result": "PENDING"},
}

EVERYBODY = {"result", "events", "stored", "rest", "metrics"}
#: Who reports a success although plain Celery's result doesn't. The manual lists each of these.
LISTED = {
    "is_not_ready": EVERYBODY,  # these two run again, and do succeed
    "is_lost_once": EVERYBODY,
    "is_async": {"events", "stored", "rest", "metrics"},  # plain Celery doesn't await it
    "ignores": {"stored", "rest", "metrics"},
    "replacement_fails": {"stored", "metrics"},
    "replacement_breaks_off": {"stored", "metrics"},
    "replacement_waits": {"stored", "metrics"},
}


@pytest.fixture(scope="module", params=[True, False])
def has_backend(request):
    """Without a result backend, the durable side reads its results from the database."""
    return request.param


@pytest.fixture(scope="module")
def sides(lab, migrated_template, tmp_path_factory, has_backend):
    """The plain and the durable service, each with one worker that has been sent all rows."""
    home, sides = tmp_path_factory.mktemp("observers"), []
    lab.postgres.start()
    make_available(lab.broker)
    database = lab.postgres.create("observers", migrated_template)
    with ExitStack() as stack:
        for number, name in enumerate(("plain", "durable"), start=1):
            url = f"{lab.broker.url.rpartition('/')[0]}/{number}"
            broker = stack.enter_context(redis.Redis.from_url(url))
            broker.flushdb()
            stack.callback(broker.flushdb)
            celery = {"broker_url": url, "result_backend": url, "imports": [f"{SERVICE}.endings"]}
            celery |= {"worker_lost_wait": 0.1, "worker_proc_alive_timeout": PATIENCE}
            if name == "durable" and not has_backend:
                del celery["result_backend"]
            options = {"is_durable": name == "durable", "task": "note", "apps": []}
            side = ServiceDeployment(lab, home / name, database, options | {"celery": celery})
            sides.append(stack.enter_context(side))
            side.env |= {"SEKALI_REDIS_URL": url, "SEKALI_BREAKER_WINDOW": "3600"}
            side.start(f"-m {SERVICE}.observers")
            side.worker("-c 1 -E -Q idle")
        yield sides
    assert read(home / "refused") == []


def seen(side):
    observer, file = side.started[0], side.path / "seen.json"
    wait_until(lambda: file.exists() or not observer.is_running, every=0.1)
    assert observer.is_running, observer.output()
    return json.loads(file.read_text())


def test_each_observer_sees_each_ending_as_the_table_says(sides, has_backend):
    table = EXPECTED if has_backend else EXPECTED | WITHOUT_BACKEND

    def wrong_cells():
        plain, durable = (seen(side)["rows"] for side in sides)
        assert durable.keys() == EXPECTED.keys()
        return [
            f"{name}: {column} is {cell}"
            for name, expected in table.items()
            for column, cell in (durable[name] | {"plain": plain[name]["result"]}).items()
            if cell != expected[column]
        ]

    assert poll(lambda: not wrong_cells(), PATIENCE, every=0.2), "\n".join(wrong_cells())


def test_the_table_has_no_success_that_plain_celery_lacks_unless_it_is_listed():
    successes = {
        name: {column for column, cell in cells.items() if re.search("SUCCESS|done", cell)}
        for name, cells in EXPECTED.items()
    }
    assert {name: who for name, who in successes.items() if who and "plain" not in who} == LISTED


def test_the_metrics_count_the_messages_of_tasks(sides):
    def counts(when, metric, label):
        return {labels[label]: n for name, labels, n in seen(sides[1])[when] if name == metric}

    def published():
        return counts("after", "sekali_messages_published_total", "kind")

    assert counts("before", "sekali_queue_messages", "queue") == {"celery": len(EXPECTED)}
    # No task names the queue "unread" as its own.
    waiting = {"celery": 0, "unread": 1}
    wait_until(lambda: counts("after", "sekali_queue_messages", "queue") == waiting)
    # The caller has published each first message, and the dispatcher that of the retry.
    wait_until(lambda: published().keys() >= {f"celery:{name}" for name in EXPECTED})
    wait_until(lambda: published()["celery:retries"] >= 2)


def test_every_panel_has_data_in_a_project_with_only_tasks(sides, tmp_path):
    # A final comparison only hides the series that show no trouble.
    queries = [
        re.sub(r" (==|>) \d$", "", panel.query) for each in DASHBOARDS.values() for panel in each
    ]
    wait_until(lambda: not promql.without_data(queries, seen(sides[1])["after"], tmp_path), every=1)
    assert promql.without_data(queries, [], tmp_path) == queries
