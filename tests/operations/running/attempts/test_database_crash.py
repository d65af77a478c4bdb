"""PostgreSQL crashes after a claim that did not wait for the disk, and before the first effect."""

import os
import signal
import uuid
from collections.abc import Iterator
from contextlib import suppress

import psutil
import pytest
from django.db import connection

from operations.models import Attempt, Operation
from operations.store.claiming import claims
from operations.store.ending import settlement
from operations.store.ending.ending_types import Done
from tests.lab.accepting import accept
from tests.lab.crash import Crash
from tests.lab.processes import Stack
from tests.lab.scripted.models import Effect
from tests.lab.services import PostgresServer
from tests.lab.waiting import wait_until
from tests.operations.store.steps import RETENTION

pytestmark = pytest.mark.slow


@pytest.fixture
def lazy_disk(postgres: PostgresServer, database: str) -> Iterator[None]:
    """Stop the process that writes the commits for which nobody waits."""
    find = "SELECT pid, wait_event FROM pg_stat_activity WHERE backend_type = 'walwriter'"
    with postgres.connect() as session:
        pid, _ = wait_until(lambda: session.execute(find).fetchone())
        writer = psutil.Process(pid)

        def stop_if_idle():
            """In the middle of a write it has a lock that every commit needs."""
            writer.suspend()
            wait_until(lambda: writer.status() == psutil.STATUS_STOPPED)
            is_idle = session.execute(find).fetchone()[1].lower() == "walwritermain"
            if not is_idle:
                writer.resume()
            return is_idle

        wait_until(stop_if_idle)
    yield
    with suppress(psutil.NoSuchProcess):
        writer.resume()


def lose_claim(stack: Stack, id: uuid.UUID, crash: Crash) -> tuple[int, int]:
    """Crash PostgreSQL in the gap. Returns the process that had the claim, and its epoch."""
    holder = crash.wait("claim.made")
    epoch = Operation.objects.get(pk=id).epoch
    assert epoch is not None
    connection.close()
    stack.lab.postgres.kill()
    stack.lab.postgres.start()
    row = Operation.objects.get(pk=id)
    assert (row.state, row.epoch, row.attempts) == ("pending", None, 0), "the claim was stored"
    return holder, epoch


@pytest.fixture
def crash(stack: Stack, lazy_disk: None) -> Crash:
    """A worker stops as soon as it has made a claim."""
    crash = Crash(stack)
    stack.start(apis=0, dispatchers=0, sandbox=False)
    crash.arm("claim.made", "stop")
    return crash


def test_a_lost_claim_does_not_disturb_the_next_one_with_the_same_epoch(
    stack: Stack, crash: Crash
) -> None:
    """The stopped worker goes on under an epoch that now belongs to another claim."""
    id = accept(label="x")
    holder, epoch = lose_claim(stack, id, crash)
    row = claims.claim(id, "scripted.local", claimed_by="n/1.1#other", fifo=False)
    assert row is not None
    assert row.epoch == epoch, "PostgreSQL did not hand out the epoch again"
    os.kill(holder, signal.SIGCONT)
    wait_until(lambda: stack.workers[0].events("attempt_finished", outcome="lost"))
    assert Effect.objects.count() == 0
    settlement.settle(row, Done(None), retention=RETENTION)
    assert Operation.objects.get(pk=id).state == "done"


def test_an_attempt_whose_claim_was_lost_counts(stack: Stack, crash: Crash) -> None:
    """Otherwise an operation that makes PostgreSQL crash would be tried without end."""
    id = accept(label="x")
    holder, _ = lose_claim(stack, id, crash)
    os.kill(holder, signal.SIGCONT)
    wait_until(lambda: Attempt.objects.filter(operation_id=id, outcome="retry").exists())
    stack.start(apis=0, sandbox=False)
    wait_until(lambda: Operation.objects.get(pk=id).state == "done")
    assert Operation.objects.get(pk=id).attempts == 2
    assert Effect.objects.filter(operation_id=id).count() == 1


def test_a_claim_is_durable_if_the_handler_may_call_something_outside(
    stack: Stack, crash: Crash
) -> None:
    """Nothing outside is called under a claim that a crash could undo."""
    id = accept("scripted.split", label="x")
    with pytest.raises(AssertionError, match="the claim was stored"):
        lose_claim(stack, id, crash)
