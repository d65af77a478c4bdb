"""Nothing of Celery's waits for a database that hangs, is down, or is short of connections."""

import json
import os
import signal
import time
from functools import partial
from urllib.parse import urlsplit

import psutil
import psycopg
import pytest
from kombu import Connection, Exchange, Queue
from redis import Redis

from tests.lab.closed_port import CLOSED_PORT
from tests.lab.proxy import Proxy
from tests.lab.waiting import PATIENCE, wait_until

pytestmark = pytest.mark.slow

POOLS = [
    "prefork",
    *(pytest.param(pool, marks=pytest.mark.release) for pool in ("threads", "gevent", "solo")),
]
#: With these, 15 seconds before a time limit is "just in time". A usual wait for the database would
#: overrun the limit, and a machine that stalls for a few seconds does not.
SLOW_MOTION = {"BRIEF": "20", "TOO_CLOSE": "6"}


@pytest.fixture
def shop(new_service, broker):
    """Its processes reach their database through ``shop.proxy``."""
    shop = new_service("shop", broker.url)
    with Proxy(shop.database) as shop.proxy:
        port = urlsplit(shop.proxy.url).port
        shop.env["PGPORT"] = str(port)
        shop.allow(port)
        yield shop


def test_limits_ping_and_calls_work_while_the_database_hangs(shop, is_durable):
    worker = shop.worker("-c 1")
    shop.call("wait.apply_async(['endless'], time_limit=10)")
    shop.runs(1)
    shop.proxy.black_hole()
    ping = "print(*app.control.ping(timeout=120, limit=1)[0])"
    assert shop.call("alert.delay('meanwhile')", ping) == ["shop@test"]
    assert shop.runs(2) == [("shop", "endless"), ("shop", "meanwhile")]
    assert "Hard time limit" in worker.output()
    if is_durable:
        wait_until(lambda: "database_unavailable" in worker.output())
        shop.proxy.heal()
        assert shop.endings() == ["dead"]
        assert len(shop.runs()) == 2


def cut_off(shop):
    shop.proxy.lead_to(f"postgresql://127.0.0.1:{CLOSED_PORT}")
    shop.proxy.reset_all()


@pytest.mark.parametrize("pool", POOLS)
def test_neither_an_ending_nor_a_claim_keeps_a_slot_in_a_long_outage(shop, is_durable, pool):
    shop.call("wait.apply_async(['first'], link=alert.si('link'), time_limit=60)")
    shop.env["PATIENCE"] = "1"
    worker = shop.worker(f"-P {pool} -c 1")
    shop.runs(1)
    shop.call("note.delay('stored')")
    cut_off(shop)
    shop.open_gate()
    wait_until(lambda: ("shop", "link") in shop.runs())
    shop.proxy.lead_to(shop.database)
    assert shop.endings() == ["done"] * 2 * is_durable
    assert shop.runs(3) == [("shop", "first"), ("shop", "link"), ("shop", "stored")]
    assert "Hard time limit" not in worker.output()


@pytest.mark.parametrize("pool", POOLS)
def test_a_warm_shutdown_loses_no_ending(shop, is_durable, pool):
    shop.call("wait.delay('last')")
    worker = shop.worker(f"-P {pool} -c 1")
    shop.runs(1)
    cut_off(shop)
    os.kill(worker.pid, signal.SIGTERM)
    wait_until(lambda: "Warm shutdown" in worker.output())
    shop.open_gate()
    wait_until(lambda: "shutdown_delayed" in worker.output() or not worker.is_running)
    shop.proxy.lead_to(shop.database)
    wait_until(lambda: not worker.is_running)
    assert worker.returncode == 0
    assert shop.column("SELECT state FROM operations_operation") == ["done"] * is_durable


@pytest.mark.release
def test_a_task_that_is_terminated_while_the_database_is_down_stays_so(shop, is_durable):
    (id,) = shop.call("print(wait.delay('endless').id)")
    shop.worker("-c 1")
    shop.runs(1)
    cut_off(shop)
    shop.call(f"app.control.revoke({id!r}, terminate=True)", "alert.delay('next')")
    shop.runs(2)
    shop.proxy.lead_to(shop.database)
    assert shop.endings() == ["cancelled"] * is_durable
    assert shop.column("SELECT outcome FROM operations_attempt") == ["revoked"] * is_durable
    assert shop.runs() == [("shop", "endless"), ("shop", "next")]


@pytest.mark.release
@pytest.mark.parametrize("server", ["broker", "rabbit"])
def test_the_backlog_stays_in_its_queue_and_holds_up_no_plain_call(
    request, new_service, server, is_durable
):
    url = request.getfixturevalue(server).url
    shop = new_service("shop", url)
    if server == "rabbit":  # one case with the default is enough
        shop.env["PATIENCE"] = "1"
    shop.call("for n in range(200): note.apply_async([str(n)], compression='zlib', expires=9999)")
    port, shop.env["PGPORT"] = shop.env["PGPORT"], str(CLOSED_PORT)
    shop.call("alert.delay('not stored')")
    with Proxy(f"postgresql://127.0.0.1:{CLOSED_PORT}") as proxy, Connection(url) as broker:
        shop.env["PGPORT"] = str(proxy.port)
        shop.allow(proxy.port)
        shop.worker("-c 1")
        wait_until(lambda: ("shop", "not stored") in shop.runs())
        if is_durable:
            size = partial(broker.default_channel.queue_declare, "celery", passive=True)
            wait_until(lambda: size().message_count >= 190)
            assert len(shop.runs()) == 1
        proxy.lead_to(f"postgresql://127.0.0.1:{port}")
        assert shop.endings() == ["done"] * 200 * is_durable
        assert len(shop.runs(201)) == len(set(shop.runs())) == 201


@pytest.mark.release
@pytest.mark.parametrize(
    ("server", "urgent", "later", "settings"),
    [
        ("broker", {}, {"priority": 6}, {}),
        ("rabbit", {"priority": 7}, {"priority": 2}, {"task_queue_max_priority": 9}),
        (
            "broker",
            {},
            {"queue": "other"},
            {"broker_transport_options": {"queue_order_strategy": "sorted"}},
        ),
    ],
    ids=["redis", "rabbitmq", "order of queues"],
)
def test_the_backlog_holds_up_no_plain_call_of_a_lower_priority(
    request, new_service, is_durable, server, urgent, later, settings
):
    shop = new_service("shop", request.getfixturevalue(server).url, **settings)
    shop.env["PATIENCE"] = "1"
    shop.call(f"for n in range(30): note_priority.apply_async(['stored'], **{urgent})")
    port, shop.env["PGPORT"] = shop.env["PGPORT"], str(CLOSED_PORT)
    shop.call(f"alert.apply_async(['not stored'], **{later})")
    with Proxy(f"postgresql://127.0.0.1:{CLOSED_PORT}") as proxy:
        shop.env["PGPORT"] = str(proxy.port)
        shop.allow(proxy.port)
        shop.worker("-c 1 -Q celery,other")
        wait_until(lambda: ("shop", "not stored") in shop.runs())
        proxy.lead_to(f"postgresql://127.0.0.1:{port}")
        assert shop.endings() == ["done"] * 30 * is_durable
    stored = ("shop", f"stored {urgent.get('priority', 0)}")
    assert shop.runs(31) == [("shop", "not stored"), *[stored] * 30]


LOCK_WAITS = """
SELECT query FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'
"""


@pytest.mark.parametrize("is_durable", [True])
@pytest.mark.parametrize(
    ("pool", "limit"),
    [
        pytest.param("prefork", None, marks=pytest.mark.release),
        ("prefork", 3),
        pytest.param("threads", 3, marks=pytest.mark.release),
        pytest.param("solo", 3, marks=pytest.mark.release),
        pytest.param("gevent", None, marks=pytest.mark.release),
    ],
)
def test_a_short_outage_changes_neither_order_nor_queue_nor_time_limits(shop, broker, pool, limit):
    shop.env["SEKALI_LOST_MESSAGE_AGE"] = "600"  # the caller stores when a call is overdue
    shop.call(
        "wait.delay('first')",
        f"for n in range(20): note.apply_async([str(n)], soft_time_limit={limit})",
        f"return_after.apply_async([{600 if pool == 'prefork' else 0}], soft_time_limit=2)",
    )
    worker = shop.worker(f"-P {pool} -c 1")
    shop.runs(1)
    with Redis.from_url(broker.url) as redis:
        redis.config_resetstat()
        cut_off(shop)
        shop.open_gate()
        wait_until(lambda: "attempt_interrupted" in worker.output())
        time.sleep(1)  # several tries
        shop.proxy.lead_to(shop.database)
        assert shop.order(22) == ["first", *map(str, range(20)), "return_after"]
        assert "cmdstat_lpush" not in redis.info("commandstats")
    assert shop.endings() == ["done"] * 21 + ["dead" if pool == "prefork" else "done"]
    assert ("Soft time limit (2s)" in worker.output()) is (pool == "prefork")
    assert set(shop.column("SELECT attempts FROM operations_operation")) == {1}


@pytest.mark.release
@pytest.mark.parametrize("is_durable", [True])
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_a_call_that_is_revoked_while_it_waits_for_the_database_does_not_run(shop, pool):
    shop.env |= {"PATIENCE": "600", "SEKALI_LOST_MESSAGE_AGE": "600"}
    (id,) = shop.call("wait.delay('first')", "print(note.delay('no').id)", "note.delay('last')")
    worker = shop.worker(f"-P {pool} -c 1")
    shop.runs(1)
    cut_off(shop)
    shop.open_gate()
    wait_until(lambda: "attempt_interrupted" in worker.output())
    shop.call(f"app.control.revoke({id!r}, reply=True, limit=1, timeout=120)")
    shop.proxy.lead_to(shop.database)
    assert shop.endings() == ["done", "cancelled", "done"]
    assert shop.order(2) == ["first", "last"]


@pytest.mark.release
@pytest.mark.parametrize("is_durable", [True])
def test_a_task_that_logs_and_makes_calls_leaves_its_child_one_connection(shop):
    def connections():
        return sum(each.raddr[1:] == (shop.proxy.port,) for each in child.net_connections())

    shop.call("fan_out.delay()")
    shop.proxy.delay(0.05)  # so the task nearly always has its connection when the log is stored
    shop.worker("-c 1 -Q celery")
    child = psutil.Process(*shop.order(1))
    wait_until(lambda: shop.column("SELECT text FROM operations_attemptlog"))
    shop.open_gate()
    wait_until(lambda: "done" in shop.column("SELECT state FROM operations_operation"))
    wait_until(lambda: connections() <= 1)


@pytest.mark.release
@pytest.mark.parametrize("is_durable", [True])
def test_a_claim_waits_a_moment_for_a_locked_row_and_then_goes_on(new_service, broker):
    shop = new_service("shop", broker.url)
    shop.env["SEKALI_LOST_MESSAGE_AGE"] = "600"
    shop.call("for n in range(4): note.apply_async([str(n)], queue='other' if n > 1 else None)")
    with psycopg.connect(shop.database) as session:
        session.execute("SELECT FROM operations_operation WHERE seq IN (1, 3) FOR NO KEY UPDATE")
        shop.worker("-P solo -Q other")
        assert shop.order(1) == ["3"]
        shop.env["LOCKED_ROW"] = "600"
        shop.worker()
        wait_until(lambda: any("FOR SHARE" in query for query in shop.column(LOCK_WAITS)))
    assert [text for text in shop.order(3) if text != "2"][:3] == ["3", "0", "1"]


TOPIC = {"task_default_exchange": "tasks", "task_default_exchange_type": "topic"}


@pytest.mark.release
@pytest.mark.parametrize("is_durable", [True])
@pytest.mark.parametrize("is_stored", [True, False], ids=["stored", "unconfirmed"])
def test_a_message_goes_back_to_its_queue_alone_and_keeps_its_route(new_service, rabbit, is_stored):
    """The worker keeps none for long, since RabbitMQ would end it at ``consumer_timeout``."""
    shop = new_service("shop", rabbit.url, **TOPIC)
    shop.env |= {"PATIENCE": "1", "SEKALI_LOST_MESSAGE_AGE": "600"}
    with Connection(rabbit.url) as broker, psycopg.connect(shop.database) as session:
        audit = Queue("audit", Exchange("tasks", "topic"), "#")(broker.default_channel)
        audit.declare()
        worker = shop.worker("-c 1 -Q other")
        lock = partial(session.execute, "LOCK TABLE operations_operation")
        call = partial(shop.call, "note_route.delay()")
        for step in (call, lock) if is_stored else (lock, call):
            step()
        shop.call("app.control.add_consumer('celery', 'tasks', 'topic', 'celery')")
        # With its higher priority, this consumer gets the next message instead of the worker.
        tasks = Queue("celery", consumer_arguments={"x-priority": 1}, no_declare=True)
        size = partial(broker.default_channel.queue_declare, "celery", passive=True)
        wait_until(lambda: size().consumer_count and not size().message_count)
        with broker.SimpleQueue(tasks) as queue:
            copy = queue.get(timeout=PATIENCE)
            assert ("unconfirmed" in copy.headers["sekali"]) is not is_stored
            session.rollback()
            queue.consumer.cancel()
            copy.requeue()
        assert shop.endings(1) == ["done"]
        assert shop.runs(1) == [("shop", "tasks celery")]
        assert audit.queue_declare(passive=True).message_count == 1
        assert worker.is_running


@pytest.mark.release
def test_a_child_that_cannot_connect_does_not_stop_the_others(new_service, broker, is_durable):
    shop = new_service("shop", broker.url)
    shop.call("for n in range(200): note.delay(str(n))")
    shop.env |= {"REFUSED_PORT": str(CLOSED_PORT), "PATIENCE": "1"}
    shop.allow(CLOSED_PORT)
    worker = shop.worker("-c 3")
    shop.runs(199)
    shop.open_gate()  # an idle pool may give the last call to the same child every time
    assert shop.endings() == ["done"] * 200 * is_durable
    assert len(shop.runs(200)) == 200
    assert ("attempt_interrupted" in worker.output()) is is_durable
    # Only the messages of that child were put back, so the others have kept their order.
    order = shop.column("SELECT seq FROM operations_operation ORDER BY finished_at")
    late = [seq for place, seq in enumerate(order) if seq < max(order[: place + 1]) - 20]
    assert len(late) - 20 < worker.output().count("attempt_interrupted") < 200


@pytest.mark.release
def test_a_task_that_returns_just_in_time_is_done_although_the_database_hangs(shop, is_durable):
    shop.env |= SLOW_MOTION
    worker = shop.worker("-c 1")
    shop.call("return_after.apply_async([6], time_limit=21, link=note.si('link'))")
    shop.runs(1)
    shop.proxy.black_hole()
    shop.call("alert.delay('next')")
    wait_until(lambda: ("shop", "next") in shop.runs())
    shop.proxy.heal()
    assert set(shop.endings()) <= {"done"}
    assert shop.runs(3) == [("shop", text) for text in ("link", "next", "return_after")]
    assert "Hard time limit" not in worker.output()


@pytest.mark.release
def test_an_ending_respects_the_time_limit_of_the_command_line(shop, is_durable):
    shop.call("return_after.delay(6)")
    shop.env |= SLOW_MOTION
    worker = shop.worker("-c 1 --time-limit 21")
    shop.runs(1)
    shop.proxy.black_hole()
    lines = "Hard time limit", "attempt_not_settled" if is_durable else "succeeded"
    wait_until(lambda: any(line in worker.output() for line in lines))
    shop.proxy.heal()
    assert shop.endings() == ["done"] * is_durable
    assert "Hard time limit" not in worker.output()


@pytest.mark.release
def test_several_slow_responses_do_not_use_up_the_time_limit_of_a_task_that_has_returned(
    shop, is_durable
):
    """Each of them alone takes less than a third of the time that is left."""
    shop.call("log_and_return.apply_async([6], time_limit=21)")
    shop.env |= SLOW_MOTION
    worker = shop.worker("-c 1")
    shop.runs(1)
    shop.proxy.delay(4.5)
    shop.call("alert.delay('next')")
    wait_until(lambda: ("shop", "next") in shop.runs() or "Hard time limit" in worker.output())
    shop.proxy.heal()
    assert set(shop.endings()) <= {"done"}
    assert "Hard time limit" not in worker.output()


SLOW_CHANGES = """
CREATE FUNCTION slowly() RETURNS trigger LANGUAGE plpgsql
AS 'BEGIN PERFORM pg_sleep(7); RETURN NULL; END';
CREATE TRIGGER slowly AFTER UPDATE OF state ON operations_operation
FOR EACH ROW EXECUTE FUNCTION slowly()
"""


@pytest.mark.release
@pytest.mark.parametrize("what", ["connections", "statements"])
def test_a_slow_database_does_not_stop_the_work(new_service, broker, is_durable, what):
    """Although each child runs one task, and the claim takes longer than the time limit spares."""
    shop = new_service("shop", broker.url)
    if what == "connections":
        shop.call("return_after.apply_async([0], time_limit=6)")
        shop.env["PGOPTIONS"] = "-c post_auth_delay=6"
    else:
        shop.call("return_after.apply_async([1], time_limit=8)")
        shop.env["PATIENCE"] = "60"  # for a try of 2 seconds, one of 4 and one of 8
        with psycopg.connect(shop.database) as session:
            session.execute(SLOW_CHANGES)
    shop.env["TOO_CLOSE"] = SLOW_MOTION["TOO_CLOSE"]
    shop.worker("-c 1 --max-tasks-per-child 1")
    assert shop.endings() == ["done"] * is_durable
    assert shop.runs(1) == [("shop", "return_after")]


@pytest.mark.parametrize("is_durable", [True])
def test_claims_are_renewed_while_new_connections_are_refused(new_service, broker, postgres):
    """Also during the warm shutdown that follows a change of the password."""
    shop = new_service("shop", broker.url)
    shop.call("note.delay('first')")
    worker = shop.worker("-c 1")
    shop.endings()
    shop.call("wait.apply_async(['long'], countdown=600)")
    with psycopg.connect(shop.database, autocommit=True) as session, postgres.connect() as admin:
        wait_until(lambda: session.execute("SELECT FROM operations_brokermark").rowcount)
        admin.execute(f"ALTER DATABASE {shop.env['PGDATABASE']} ALLOW_CONNECTIONS false")
        due = "not_before = now(), due_at = now() WHERE state = 'pending'"
        session.execute(f"UPDATE operations_operation SET {due}")
        shop.runs(2)
        os.kill(worker.pid, signal.SIGTERM)
        wait_until(lambda: "Warm shutdown" in worker.output())
        for _ in range(2):
            wait_until(lambda: session.execute("DELETE FROM operations_heartbeat").rowcount)
        shop.open_gate()
        wait_until(lambda: not worker.is_running)
        admin.execute(f"ALTER DATABASE {shop.env['PGDATABASE']} ALLOW_CONNECTIONS true")
    assert shop.endings() == ["done"] * 2
    assert len(shop.runs()) == 2


@pytest.mark.release
def test_fourteen_connections_are_enough_for_eight_children(
    new_service, broker, postgres, is_durable, record_property
):
    shop = new_service("shop", broker.url)
    shop.call("for _ in range(24): wait.delay('query', connects=True)")
    name = shop.env["PGDATABASE"]
    with postgres.connect() as session:
        session.execute(f"ALTER DATABASE {name} CONNECTION LIMIT 14")
        worker = shop.worker("-c 8")
        wait_until(lambda: len(shop.runs()) == 8 or "raised unexpected" in worker.output())
        sessions = session.execute("SELECT FROM pg_stat_activity WHERE datname = %s", [name])
        record_property("connections", sessions.rowcount)
        shop.open_gate()
        wait_until(lambda: len(shop.runs()) == 24 or "raised unexpected" in worker.output())
        session.execute(f"ALTER DATABASE {name} CONNECTION LIMIT -1")
    assert "raised unexpected" not in worker.output()
    assert shop.endings() == ["done"] * 24 * is_durable


@pytest.mark.release
def test_the_main_process_leaves_the_last_connection_to_its_children(
    new_service, broker, postgres, is_durable
):
    shop = new_service("shop", broker.url)
    shop.call("for n in range(20): note.delay(str(n))")
    limit = f"ALTER DATABASE {shop.env['PGDATABASE']} CONNECTION LIMIT"
    with postgres.connect() as session:
        session.execute(f"{limit} 3")
        shop.worker("-c 2")
        shop.runs(20)
        session.execute(f"{limit} -1")
    assert shop.endings() == ["done"] * 20 * is_durable
    assert len(shop.runs()) == 20


def test_a_worker_without_a_database_takes_no_stored_call(new_service, broker, is_durable):
    shop = new_service("shop", broker.url)
    shop.call("note.delay('kept')")
    shop.env["WITHOUT_DATABASE"] = "1"
    if is_durable:
        with pytest.raises(AssertionError, match=r"(?s)ended at once.*exclude="):
            shop.worker()
        del shop.env["WITHOUT_DATABASE"]
    shop.worker()
    assert shop.runs(1) == [("shop", "kept")]


@pytest.mark.release
@pytest.mark.parametrize("is_durable", [True])
def test_a_redelivered_call_runs_although_each_response_is_slow(shop, broker):
    """The event loop gives up its check for a duplicate, which must not fail each claim."""
    shop.env["SEKALI_LOST_MESSAGE_AGE"] = "600"
    shop.call("note.delay('redelivered')", "note.delay('first')")
    with Redis.from_url(broker.url) as redis:
        message = json.loads(redis.rpop("celery"))
        message["properties"]["delivery_info"]["redelivered"] = True
        shop.worker()
        shop.runs(1)
        shop.proxy.delay(2.3)
        redis.lpush("celery", json.dumps(message))
    assert shop.runs(2) == [("shop", "first"), ("shop", "redelivered")]


@pytest.mark.release
@pytest.mark.parametrize("links", [0, 1])
def test_greenlets_do_not_time_out_while_they_wait_for_a_connection(shop, is_durable, links):
    options = f"time_limit=14, link=[note.si('link')] * {links}"
    shop.call(f"for n in range(200): return_after.apply_async([4], {options})")
    shop.env["TOO_CLOSE"] = SLOW_MOTION["TOO_CLOSE"]
    shop.proxy.delay(0.1)
    log = shop.worker("-P gevent -c 200").output
    wait_until(lambda: "Hard time" in log() or log().count("succeeded") >= 200, every=0.2)
    shop.proxy.heal()
    assert shop.endings()[:200] == ["done"] * 200 * is_durable
    runs = [("shop", "link")] * 200 * links + [("shop", "return_after")] * 200
    assert shop.runs(len(runs)) == runs
    assert "Hard time" not in log()


@pytest.mark.release
def test_a_backlog_with_priorities_stays_in_the_lists_of_its_queue(shop, broker, is_durable):
    """Redis has a list for each priority, and a message that is put back may change its list."""
    shop.call("for n in range(50): wait.delay(str(n))", "wait.apply_async(['low'], priority=6)")
    shop.env["PATIENCE"] = "1"
    cut_off(shop)
    with Redis.from_url(broker.url) as redis:

        def published():
            return redis.info("commandstats")["cmdstat_lpush"]["calls"]

        before = published()
        shop.worker("-c 1")
        wait_until(lambda: published() >= before + 200 * is_durable)  # four passes
        with redis.pipeline() as lengths:
            for name in ("celery", *(f"celery\x06\x16{step}" for step in (3, 6, 9))):
                lengths.llen(name)
            visible = sum(lengths.execute())
    shop.open_gate()
    assert visible >= 30
