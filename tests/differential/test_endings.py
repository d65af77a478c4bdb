"""With no worker lost, a task runs as often as on plain Celery."""

import psycopg
import pytest

from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow


def test_an_ending_that_is_hard_to_record_is_final(new_service, broker, is_durable):
    shop = new_service("shop", broker.url)
    names = ["misdeclared", "requeue", "unprintable"]
    shop.call(*(f"{name}.delay()" for name in names), "note.delay('was last')")
    shop.worker("-c 1")
    shop.runs(4)
    assert len(shop.endings()) == 4 * is_durable
    assert shop.runs() == [("shop", name) for name in (*names, "was last")]


@pytest.mark.parametrize("is_durable", [True])
def test_what_the_row_says_after_unusual_calls(new_service, broker):
    shop = new_service("shop", broker.url)
    with psycopg.connect(shop.database) as session:
        session.execute("ALTER TABLE operations_operation ADD CHECK (result::text !~ 'unstorable')")
    shop.call(
        "import uuid; note.apply_async(['uuid'], task_id=uuid.uuid4())",
        "app.send_task('old.name', ['alias'])",
        "app.send_task('old.name', ['alias later'], countdown=0.1)",
        "note.delay('unstorable'); expected.delay('hunter2'); move.delay('slow')",
    )
    worker = shop.worker("-c 1")
    rows = "SELECT concat_ws(' ', state, attempts, queue) FROM operations_operation ORDER BY seq"
    expected = ["done 1 celery"] * 4 + ["failed 2 celery", "pending 1 slow"]
    wait_until(lambda: shop.column(rows) == expected, every=0.1)
    texts = ["alias", "alias later", "expected", "move", "unstorable", "uuid"]
    assert shop.runs() == [("shop", text) for text in texts]
    assert "ending_shortened" in worker.output()
    for table in ("operations_operation", "operations_attempt"):
        assert "hunter2" not in str(shop.column(f"SELECT whole::text FROM {table} AS whole"))


@pytest.mark.release
@pytest.mark.parametrize("others", [0, 1])
def test_a_blocking_c_call_on_gevent_runs_once(new_service, broker, is_durable, others):
    shop = new_service("shop", broker.url)
    shop.env["SEKALI_CLAIM_TTL"] = "4"
    for _ in range(others):
        other = new_service("other", broker.url, database=shop.database)
        other.env["SEKALI_CLAIM_TTL"] = "4"
        other.worker("-P solo -Q other")
    shop.call(f"block.delay({12 if others else 6})")
    worker = shop.worker("-P gevent -c 2")
    wait_until(lambda: "succeeded" in worker.output())
    assert shop.endings() == ["done"] * is_durable
    assert shop.runs() == [("shop", "block")]


@pytest.mark.release
def test_a_message_that_a_dead_letter_exchange_returns_runs(new_service, rabbit, is_durable):
    def leading_to(queue):
        return {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": queue}

    with rabbit.connect() as connection:
        arguments = leading_to("picky") | {"x-message-ttl": 500}
        connection.channel().queue_declare("parking", durable=True, arguments=arguments)
    queues = {"picky": {"queue_arguments": leading_to("parking")}}
    shop = new_service("shop", rabbit.url, task_queues=queues, task_default_queue="picky")
    shop.call("reject_once.delay()")
    shop.worker("-c 1")
    assert shop.runs(2) == [("shop", "rejected"), ("shop", "returned")]
    assert shop.endings() == ["done"] * is_durable
    assert shop.column("SELECT id FROM operations_deadletter WHERE state = 'open'") == []


@pytest.mark.release
def test_a_call_that_an_old_worker_does_not_know_fails_or_runs(new_service, broker, is_durable):
    """Plain Celery fails it. A stored call waits for a new worker, and reports no failure."""
    new = new_service("new", broker.url, result_backend=broker.url)
    old = new_service(
        "old", broker.url, database=new.database, task="old", result_backend=broker.url
    )
    new.env["SEKALI_LOST_MESSAGE_AGE"] = "2"
    (id,) = new.call("print(note.delay('unknown').id)")
    worker = old.worker()
    (state,) = old.call(
        "note.delay('known').get(timeout=120)", f"print(app.AsyncResult({id!r}).state)"
    )
    assert state == ("PENDING" if is_durable else "FAILURE")
    if is_durable:
        worker.terminate(120)
        new.worker()
        assert new.runs(2) == [("new", "unknown"), ("old", "known")]


@pytest.mark.release
@pytest.mark.parametrize("is_durable", [True])
def test_a_script_and_a_recycled_child_send_their_counts_as_they_end(new_service, broker):
    shop = new_service("shop", broker.url)
    shop.env["SEKALI_REDIS_URL"] = broker.url
    shop.call("(note.si('first') | note.si('second')).delay()")
    shop.worker("-c 1 --max-tasks-per-child 1")
    shop.runs(2)
    assert shop.call(
        "from operations.observability.process_counts import totals",
        "print(totals()['sekali_messages_published_total', 'celery:note'])",
    ) == ["2"]
