"""Each call runs once, in the deployment whose broker plain Celery would have given it to."""

import psycopg
import pytest

from tests.lab.proxy import Proxy
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow


def replay(service):
    (id,) = service.column("SELECT id FROM operations_deadletter")
    service.manage("sekali", "dead-letters", "replay", str(id), "--reason", "It is ours.")


def test_a_restored_copy_runs_the_waiting_calls_only_after_adopting_them(
    new_service, broker, locks, postgres, is_durable
):
    production = new_service("production", broker.url)
    production.env["SEKALI_LOST_MESSAGE_AGE"] = "0.1"
    production.call("note.delay('queued')", "note.apply_async(['delayed'], countdown=0.5)")
    copy = postgres.create("service_copy", production.env["PGDATABASE"])
    staging = new_service("staging", locks.url, database=copy)
    staging.worker()
    staging.call("note.apply_async(['own'], countdown=1)")
    wait_until(lambda: ("staging", "own") in staging.runs())
    assert staging.runs() == [("staging", "own")]
    if is_durable:
        with pytest.raises(AssertionError, match="sekali calls adopt"):
            staging.manage("doctor")
        assert ": 2." in staging.manage("sekali", "calls", "adopt", "--reason", "It has moved.")
        assert staging.runs(3) == [("staging", text) for text in ("delayed", "own", "queued")]


@pytest.mark.release
@pytest.mark.parametrize("task", ["note", "another"])
def test_two_brokers_share_a_database(new_service, broker, locks, task):
    blue = new_service("blue", broker.url)
    green = new_service("green", locks.url, database=blue.database, task=task)
    green.env["SEKALI_DEFER_LIMIT"] = "0.4"
    blue.call("note.delay('queued')", "note.apply_async(['delayed'], countdown=0.5)")
    green.worker()
    green.call("note.apply_async(['own'], countdown=1)")
    green.runs(1)
    blue.worker()
    assert blue.runs(3) == [("blue", "delayed"), ("blue", "queued"), ("green", "own")]


@pytest.mark.release
def test_two_services_share_a_broker_but_no_database(new_service, broker, is_durable):
    shop, billing = new_service("shop", broker.url), new_service("billing", broker.url)
    shop.env["SEKALI_LOST_MESSAGE_AGE"] = "0.1"
    billing.worker()
    shop.call("note.delay('once')")
    if is_durable:
        shop.worker("-P solo -Q other")
        wait_until(lambda: shop.column("SELECT id FROM operations_operation WHERE unclaimed > 4"))
        assert (billing.endings(1), shop.dead_letters(), shop.runs()) == (["dead"], [], [])
        assert billing.dead_letters()[0].startswith("OtherDeployment")
        replay(billing)
        billing.runs(1)
        assert billing.endings(1) == ["done"]
        assert (
            billing.column("SELECT deployment FROM operations_receipt WHERE deployment <> receiver")
            == []
        )
    assert shop.runs(1) == [("billing", "once")]


@pytest.mark.release
@pytest.mark.parametrize("is_durable", [True])
def test_a_call_of_another_service_does_not_run_again_once_it_is_pruned(new_service, broker):
    shop, billing = new_service("shop", broker.url), new_service("billing", broker.url)
    # A first message that is published overdue counts as resent, and the retention applies to it.
    shop.env["SEKALI_LOST_MESSAGE_AGE"] = "600"
    billing.env["SEKALI_OPERATION_RETENTION"] = "3"
    billing.worker()
    shop.call("note.delay('once')")
    assert billing.endings(1) == ["dead"]
    replay(billing)
    billing.runs(1)
    young = "SELECT id FROM operations_operation WHERE (finished_at < now() - '3 s'::interval)"
    wait_until(lambda: not billing.column(f"{young} IS NOT TRUE"), every=0.1)
    with psycopg.connect(billing.database) as session:  # TRUNCATE may deadlock with the dispatcher
        for table in ("deadletter", "attempt", "operation"):
            session.execute(f"DELETE FROM operations_{table}")
    with psycopg.connect(shop.database) as session:
        session.execute(  # as if its own workers read that queue too
            "INSERT INTO operations_receipt (receiver, deployment, line, sent_at) "
            "SELECT deployment, deployment, 'celery ', now() + '1 day' FROM operations_operation"
        )
        session.execute("UPDATE operations_operation SET due_at = sent_at + '0.1 s'")
    shop.env["SEKALI_LOST_MESSAGE_AGE"] = "0.1"
    shop.worker("-P solo -Q other")
    wait_until(lambda: shop.column("SELECT id FROM operations_operation WHERE unclaimed > 4"))
    assert billing.endings() == []
    assert shop.runs() == [("billing", "once")]


@pytest.mark.release
def test_a_delayed_call_runs_although_its_caller_spells_the_broker_differently(
    new_service, broker, is_durable
):
    workers = new_service("workers", broker.url)
    workers.worker()
    if is_durable:
        wait_until(lambda: workers.column("SELECT name FROM operations_node"))
    with Proxy(broker.url) as proxy:
        web = new_service("web", proxy.url, database=workers.database)
        web.call("note.apply_async(['delayed'], {'retries': 1}, countdown=1)")
        assert workers.runs(1) == [("workers", "delayed")]
