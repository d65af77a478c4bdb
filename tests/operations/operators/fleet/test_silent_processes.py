"""A process that has stopped reporting is down, or cannot reach the database."""

import re
from datetime import timedelta

import pytest
from django.db.models.functions import Now

from operations.models import BrokerMark, Node, Operation
from operations.operators.diagnostics.doctor import examine
from tests.lab.durable.applications import SITE
from tests.lab.nodes import add_node
from tests.lab.services import ROLE
from tests.lab.waiting import wait_until
from tests.operations.store.steps import claim

pytestmark = pytest.mark.slow


def blamed():
    """Return the servers that the findings about workers and the dispatcher name."""
    found = [one for _, findings in examine(["workers", "dispatcher"]) for one in findings]
    texts = [f"{each.problem} {each.action}" for each in found]
    return [[word for word in ("database", "broker") if word in text] for text in texts]


@pytest.mark.parametrize("holds_a_call", [False, True])
def test_a_silent_worker_is_not_blamed_on_the_broker(mail_task, holds_a_call):
    add_node(silent_for=300, dispatches=True)
    if holds_a_call:
        claim(
            Operation.objects.get(pk=mail_task.delay().id).pk,
            "celery:shop.mail",
            by="celery@host/1",
        )
        Operation.objects.update(due_at=Now() - timedelta(minutes=5))
    assert blamed() == [["database"], ["database"]]


def test_a_worker_that_reports_but_consumes_nothing_lacks_the_broker(mail_task):
    add_node(queues=[], dispatches=True)
    assert blamed() == [["broker"], ["broker"]]


@pytest.mark.release
def test_a_rotated_password_on_a_real_worker_and_beat(site, mail_task, postgres):
    def as_superuser(statement):
        with postgres.connect() as session:
            session.execute(statement)

    as_superuser("DROP ROLE IF EXISTS rotated")
    as_superuser(f"CREATE ROLE rotated LOGIN PASSWORD 'old' IN ROLE {ROLE}")
    site.env |= {"PGUSER": "rotated", "PGPASSWORD": "old"}
    mail_task.app.conf.beat_schedule = {"hourly": {"task": "shop.mail", "schedule": 3600}}
    processes = site.worker("-c 1"), site.start(f"-m celery -A {SITE}.worker beat")
    wait_until(lambda: Node.objects.count() == 2 and blamed() == [])

    as_superuser("ALTER ROLE rotated PASSWORD 'new'")
    as_superuser("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'rotated'")
    for process in processes:
        # The first warning may be about the terminated connection.
        warning = re.compile("node_not_recorded.*password authentication failed")
        wait_until(lambda process=process, warning=warning: warning.search(process.output()))
    Node.objects.update(seen_at=Now() - timedelta(minutes=1))
    BrokerMark.objects.update(confirmed_at=Now() - timedelta(minutes=1))
    assert blamed() == [["database"], ["database"]]
    assert "cannot reach the database" in dict(examine(["schedules"]))["schedules"][0].problem

    as_superuser("ALTER ROLE rotated PASSWORD 'old'")
    wait_until(lambda: blamed() == [])
