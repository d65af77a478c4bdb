import itertools
import os
import time
from contextlib import nullcontext, suppress
from pathlib import Path

from celery.exceptions import SoftTimeLimitExceeded
from django.db import transaction

from locks import Lease
from operations import operation
from operations.engine.attempts import soft_time_limit
from tests.lab.scripted.models import Effect
from tests.operations.engine.pulling.threaded.operations import select, wait_at, write


def first_rows():
    """Python closes the iterator when it frees this frame, and closing takes a query."""
    rows = Effect.objects.all()[:30].iterator(chunk_size=5)
    for _ in itertools.islice(rows, 12):
        sum(range(20_000))


@operation("overdue.restless", atomic=False, soft_time_limit=0.15, time_limit=60, max_retries=0)
def restless(claim, number: int):
    for turn in itertools.count():
        with transaction.atomic():
            write(claim)
        claim.step(f"step {turn}", write, claim)
        with transaction.atomic() if number % 2 else nullcontext():
            first_rows()
        with Lease(f"overdue:{number}:{turn}", ttl=5):
            Effect.objects.exists()


@operation("overdue.obstructing", atomic=False, soft_time_limit=2, time_limit=600)
def obstructing(claim, gate: str):
    """Whoever tries to interrupt it waits, as for a database that ignores a request to cancel."""
    with soft_time_limit.timer().lock:
        wait_at(gate, claim)


@operation("overdue.endless", atomic=False, soft_time_limit=3, time_limit=600, max_retries=0)
def endless():
    while True:
        time.sleep(0.01)


@operation("overdue.querying", soft_time_limit=4, time_limit=6, retry_backoff=0.1)
def querying(claim, gate: str):
    write(claim)
    if claim.attempt == 1:
        Path(f"{gate}.{claim.id}").write_text(str(os.getpid()))
        for _ in range(2):  # the soft limit ends the first
            with suppress(SoftTimeLimitExceeded), transaction.atomic():
                select("SELECT pg_sleep(600)")


@operation("overdue.computing", atomic=False, soft_time_limit=4, time_limit=600)
def computing(claim, gate: str):
    with suppress(SoftTimeLimitExceeded):
        wait_at(gate, claim)
    Path(gate).touch()
