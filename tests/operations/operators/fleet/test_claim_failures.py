"""A worker whose heartbeat goes on, while the database refuses its new connections."""

import json
from io import StringIO
from unittest import mock

import pytest
from django.core.management import call_command
from django.db import OperationalError

from operations import operation
from operations.celery.main import writes
from operations.models import Node, Operation
from operations.observability import claim_failures
from operations.running.dispatch.presence import Offer, Presence
from operations.store.database import DatabaseUnavailable
from tests.lab.nodes import add_node
from tests.lab.services import ROLE
from tests.lab.waiting import wait_until
from tests.operations.operators.fleet.examining import findings

pytestmark = pytest.mark.slow
REFUSED = 'FATAL: password authentication failed for user "shop"'


@pytest.fixture
def clock(monkeypatch):
    monkeypatch.setattr(claim_failures, "time", fake := mock.Mock())

    def set_to(seconds, *, fails=False):
        fake.monotonic.return_value = seconds
        if fails:
            claim_failures.note(OperationalError(REFUSED))
        return claim_failures.lasting()

    claim_failures.forget()
    yield set_to
    claim_failures.forget()


def test_only_lasting_and_recent_failures_are_reported(clock):
    assert [clock(0, fails=True), clock(100)] == ["", ""]
    assert [clock(100, fails=True), clock(399), clock(401)] == [REFUSED, REFUSED, ""]
    assert [clock(401, fails=True), clock(421, fails=True)] == ["", REFUSED]
    claim_failures.forget()
    assert [clock(421), clock(422, fails=True)] == ["", ""]


@pytest.mark.usefixtures("database")
def test_failures_last_while_the_main_process_holds_back_claims(clock, monkeypatch):
    monkeypatch.setattr(writes, "persistently", lambda store: store())
    store = mock.Mock(side_effect=[DatabaseUnavailable(REFUSED), None])
    writes.later("shop.mail", store, mock.Mock())
    clock(0, fails=True), clock(20)
    with pytest.raises(DatabaseUnavailable):
        writes.catch_up()
    assert REFUSED in clock(20)
    writes.catch_up()  # an open connection works, which says nothing about the pool's
    assert REFUSED in clock(20)


@pytest.mark.usefixtures("locks", "cache_server")
def test_a_worker_that_cannot_claim_reads_no_queue(mail_task, clock):
    node = Presence("celery_worker", "old@host", lambda: Offer(["celery"], "prefork", 2))
    mail_task.delay()
    node.renew()
    assert findings("workers") == findings("unserved queues") == []
    clock(0, fails=True), clock(20, fails=True)
    node.renew()
    with pytest.raises(SystemExit, match="1"):
        call_command("doctor", stdout=(output := StringIO()))
    (problem,) = (line for line in output.getvalue().splitlines() if line.startswith("PROBLEM"))
    assert f"old@host cannot claim calls in the database: {REFUSED}" in problem
    assert "broker" not in json.dumps([each.problem for each in findings("workers")])
    add_node()
    assert [each.advice for each in findings("workers") + findings("unserved queues")] == [True]


@pytest.mark.release
@pytest.mark.parametrize("call", ["task", "atomic task", "operation"])
def test_a_real_worker_reports_the_error_until_it_claims_again(site, postgres, call, own_kinds):
    def as_superuser(statement):
        with postgres.connect() as session:
            session.execute(statement)

    @operation("lab.ping")
    def ping():
        pass

    def is_reported():
        return any("password authentication" in each.problem for each in findings("workers"))

    as_superuser("DROP ROLE IF EXISTS rotated")
    as_superuser(f"CREATE ROLE rotated LOGIN PASSWORD 'old' IN ROLE {ROLE}")
    site.env |= {"PGUSER": "rotated", "PGPASSWORD": "old", "SEKALI_CLAIM_TTL": "5"}
    # A child that stays can claim on its open connection, but an atomic task needs a new one.
    renewal = "" if call == "atomic task" else "--max-tasks-per-child 1"
    site.worker(f"-c 1 {renewal} --include {__package__}.impatient")
    wait_until(Node.objects.exclude(queues=[]).exists)
    if call == "atomic task":
        with site.app() as app:
            app.tasks["echo"].delay(1)
        wait_until(Operation.objects.filter(state="done").exists)
    earlier = [*Operation.objects.values_list("pk", flat=True)]
    as_superuser("ALTER ROLE rotated PASSWORD 'new'")
    with site.app() as app:
        task = app.tasks["create_then_fail" if call == "atomic task" else "echo"]
        for _ in range(3):
            ping.enqueue() if call == "operation" else task.delay("name")
    wait_until(is_reported)
    as_superuser("ALTER ROLE rotated PASSWORD 'old'")
    ended = Operation.objects.filter(state="dead" if call == "atomic task" else "done")
    wait_until(ended.exclude(pk__in=earlier).exists)
    wait_until(lambda: not is_reported())
