"""Makes attempts as a worker's child does, and reads how they have ended."""

import psycopg
import pytest
from django.contrib.auth.models import Group
from django.db import IntegrityError, OperationalError, connection

from operations.models import Attempt, DeadLetter, Operation
from operations.store.claiming import claims
from operations.store.ended import dead_letters
from tests.lab.jobs import Tasks, act_as_child

RETRYING = {
    "autoretry_for": (OperationalError, IntegrityError),
    "retry_kwargs": {"countdown": 0, "max_retries": 2},
}


@pytest.fixture
def child(database, durable_app, monkeypatch):
    """Runs tasks as a child of the project's worker does."""
    act_as_child(monkeypatch)
    return Tasks(durable_app)


def attempts():
    return list(Attempt.objects.order_by("epoch").values_list("outcome", "error_type"))


def claim(process="gone"):
    row = Operation.objects.get()
    assert claims.claim(row.id, row.kind, claimed_by=f"{process}#1", fifo=False)


def replay():
    assert dead_letters.replay(DeadLetter.objects.get().pk, by=None, reason="It is fixed.")


def lose_session():
    with psycopg.connect(**connection.get_connection_params()) as other:
        pid = connection.connection.info.backend_pid
        other.execute("SELECT pg_terminate_backend(%s, 10000)", [pid])


def run(child, fault=None, *, times=1, **options):
    """Run an atomic task that writes a row, and ends with the fault. Return its runs."""
    runs = []

    @child.app.task(name="write", shared=False, lazy=False, sekali={"atomic": True}, **options)
    def write():
        runs.append(Group.objects.create(name=f"run {len(runs)}"))
        if fault and len(runs) <= times:
            fault()

    child.call(write)
    for _ in range(4):
        child.work()
    return runs


def rows():
    return Group.objects.filter(name__startswith="run ").count()


def outcomes():
    return [outcome for outcome, _ in attempts()]
