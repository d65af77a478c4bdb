"""Kinds for workers with threads. ``gate`` names a file for which the handler waits."""

import multiprocessing
import os
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from django.db import DatabaseError, connection, transaction
from django.db.transaction import TransactionManagementError
from psycopg.sql import SQL

from locks import Lease, leased
from locks.leases.held_leases import held_leases
from operations import operation
from tests.lab.scripted.models import Counter, Effect


def write(claim, label=""):
    Effect.objects.create(operation_id=claim.id, epoch=claim.epoch, label=label)


def wait_at(gate, claim):
    if Path(gate).exists():
        return
    Path(f"{gate}.{claim.id}").write_text(str(os.getpid()))
    while not Path(gate).exists():
        time.sleep(0.05)


def select(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0]


@operation("threaded.calling", atomic=False, time_limit=600, max_retries=0)
def calling(claim, gate: str) -> int:
    claim.step("before", write, claim, "before")
    claim.call("wait", lambda _key: wait_at(gate, claim))
    claim.step("after", write, claim, "after")
    return os.getpid()


@operation("threaded.plain", atomic=False, time_limit=600)
def plain(claim, gate: str) -> int:
    write(claim)
    list(Effect.objects.iterator())
    wait_at(gate, claim)
    return Effect.objects.filter(operation_id=claim.id).count()


@operation("threaded.atomic", time_limit=600, max_retries=0)
def atomic(claim, gate: str) -> None:
    write(claim)
    wait_at(gate, claim)


@operation("threaded.hooked", time_limit=600, max_retries=0)
def hooked(claim, gate: str) -> None:
    wait_at(gate, claim)
    transaction.on_commit(lambda: write(claim, "hook"))


@operation("threaded.blocked", soft_time_limit=2.5, time_limit=3, atomic=False)
def blocked(claim) -> None:
    if claim.attempt == 1:
        write(claim, str(subprocess.Popen(["sleep", "600"]).pid))
        time.sleep(600)


@operation("threaded.launching", atomic=False)
def launching() -> int:
    pid = os.posix_spawnp("sleep", ["sleep", "600"], os.environ)
    time.sleep(0.05)  # the kernel counts in hundredths of a second
    return pid


@operation("threaded.forking_beside", atomic=False, time_limit=600)
def forking_beside() -> None:
    """Forks stay alive while another thread starts programs and reads their output."""
    context, forks = multiprocessing.get_context("fork"), []
    with ThreadPoolExecutor(1) as neighbour:
        outputs = [neighbour.submit(subprocess.check_output, ["true"]) for _ in range(20)]
        while len(forks) < 10 and not outputs[-1].done():
            forks.append(context.Process(target=time.sleep, args=[600]))
            forks[-1].start()
    for fork in forks:
        fork.kill()
        fork.join()


@operation("threaded.setting", atomic=False, time_limit=600)
def setting(claim, gate: str, sql: str) -> list[str]:
    """Return a setting before and after the statement."""
    read = "SELECT COALESCE(current_setting('app.tenant', true), '')"
    before = select(read)
    with connection.cursor() as cursor:
        cursor.execute(SQL(sql) + SQL(""))
    wait_at(gate, claim)
    return [before, select(read)]


@operation("threaded.hasty", soft_time_limit=1, time_limit=600, max_retries=0)
def hasty(claim, how: str) -> None:
    write(claim)
    if how == "query":
        select("SELECT pg_sleep(600)")
    while True:
        time.sleep(0.01 if how == "sleep" else 0)


@operation("threaded.stuck", soft_time_limit=3, time_limit=4, atomic=False, resource="stuck")
def stuck(claim, gate: str) -> None:
    """The first attempt blocks in a transaction, and tries to go on when the gate opens."""
    if claim.attempt > 1:
        return
    try:
        with claim.fenced():
            write(claim, "fenced")
            os.mkfifo(gate)
            Path(gate).read_text()
    finally:
        try:
            write(claim, "unfenced")
        finally:
            Path(f"{gate}.over").touch()


@operation("threaded.stubborn", soft_time_limit=3, time_limit=4, atomic=False)
def stubborn(claim) -> None:
    """Would return as soon as the hard limit closes its connection."""
    for _ in range(2 if claim.attempt == 1 else 0):
        with suppress(Exception):
            select("SELECT pg_sleep(600)")


@operation("threaded.forking", atomic=False, time_limit=600)
def forking() -> list[int]:
    """Return a session of the pool, and those of two forks."""
    with multiprocessing.get_context("fork").Pool(2, maxtasksperchild=1) as forks:
        theirs = forks.map(select, ["SELECT pg_backend_pid()"] * 2)
    return [select("SELECT pg_backend_pid()"), *theirs]


@operation("threaded.last_id", atomic=False)
def last_id(claim) -> str:
    with transaction.atomic():
        write(claim)
        assert select("SELECT lastval()") == Effect.objects.get(operation_id=claim.id).pk
    try:
        return str(select("SELECT lastval()"))
    except TransactionManagementError as error:
        return str(error)


@operation("threaded.manual", atomic=False)
def manual() -> None:
    connection.ensure_connection()
    connection.connection.autocommit = False


@operation("threaded.crashing", atomic=False)
def crashing() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def add_one(name):
    value = Counter.objects.get(name=name).value
    Counter.objects.filter(name=name).update(value=value + 1)


def add_under_lease(name):
    with Lease(name, ttl=600, wait=600) as lease:
        add_one(name)
    assert [each.owner for each in held_leases()] == [lease.owner]


def lose_connection():
    connection.connection.close()


@operation("threaded.leased", time_limit=600, max_retries=0)
@leased("{name}", ttl=600)
def with_own_lease(name: str) -> None:
    add_one(name)


@operation("threaded.keeping", atomic=False, time_limit=600, max_retries=0)
def keeping(claim, name: str) -> None:
    claim.step("add", add_under_lease, name)
    with transaction.atomic():
        add_under_lease(name)
    for fail in connection.close, lose_connection, lambda: select("wrong"):
        with suppress(DatabaseError), transaction.atomic():
            add_under_lease(name)
            fail()
