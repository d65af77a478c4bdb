import asyncio
import logging
import multiprocessing
import os
import subprocess
import threading
import time
import uuid
from contextlib import closing, nullcontext, suppress

from asgiref.sync import sync_to_async
from celery import shared_task
from celery.exceptions import SoftTimeLimitExceeded
from django.db import connection, transaction
from django.db.models import Func, TextField

from operations import operation
from operations.engine.attempts import soft_time_limit
from operations.store.database import fetch_one
from tests.lab.scripted.models import Counter, Effect
from tests.operations.engine.pulling.threaded.operations import select, write

log = logging.getLogger(__name__)
lock = threading.Lock()
# On a busy machine, a short write may take a second.
soft_time_limit.WRITE_PATIENCE = 3

SLEEP = Func(template="pg_sleep(600)::text")
PATIENT = {"time_limit": 600, "max_retries": 0}
HASTY = {"soft_time_limit": 1, **PATIENT}
#: For handlers that must start a process before their limit, also on a busy machine.
STARTING = {"soft_time_limit": 3, **PATIENT}


def run(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)


class Lazy:
    """Like a model whose ``__str__`` follows a foreign key."""

    def __str__(self):
        time.sleep(0.02)  # so that the neighbours take all connections
        return str(Effect.objects.count())


@operation("ordinary.logging", atomic=False, **PATIENT)
def logging_a_model(claim):
    with transaction.atomic():
        write(claim)
        log.warning("written")
    log.warning("%s", Lazy())


def lock_around_queries(claim):
    with transaction.atomic(), lock:
        write(claim)
    with lock:
        time.sleep(0.02)
        with transaction.atomic():
            Effect.objects.count()


def add_hook(claim):
    session = select("SELECT pg_backend_pid()")

    def hook():
        Effect.objects.count()
        time.sleep(0.05)
        write(claim, str(select("SELECT pg_backend_pid()") == session))

    transaction.on_commit(hook)


operation("ordinary.locking", atomic=False, **PATIENT)(lock_around_queries)
hooked = operation("ordinary.hooked", **PATIENT)(add_hook)


@operation("ordinary.setting", atomic=False, **PATIENT)
def setting(claim, sql: str) -> list[str]:
    read = "SELECT COALESCE(current_setting('app.tenant', true), '')"
    before = select(read)
    run(sql)
    claim.call("wait", lambda _key: time.sleep(0.02))
    return [before, claim.step("read", select, read)]


def set_through_iterator(claim) -> list[str]:
    read = "SELECT COALESCE(current_setting('app.tenant', true), '')"
    before = select(read)
    write(claim)
    tenant = Func(template="set_config('app.tenant', 'a', false)", output_field=TextField())
    list(Effect.objects.annotate(tenant=tenant)[:1].iterator())
    return [before, select(read)]


operation("ordinary.iterating", atomic=False, **PATIENT)(set_through_iterator)
operation("ordinary.iterating_atomic", **PATIENT)(set_through_iterator)


@operation("ordinary.increment", **PATIENT)
def increment():
    select("SELECT pg_advisory_lock(54)")
    counter, _ = Counter.objects.get_or_create(name="increment")
    counter.value += 1
    counter.save()


@operation("ordinary.dropped", atomic=False, retry_backoff=0.01)
def dropped(claim):
    def drop(_key):
        if claim.attempt == 1:
            with closing(connection.copy()) as other, other.cursor() as cursor:
                cursor.execute("SELECT pg_terminate_backend(%s, 60000)", [session])

    run("SET app.tenant = 'a'")
    session = select("SELECT pg_backend_pid()")
    claim.call("drop", drop)
    claim.step("write", lambda: write(claim, select("SELECT current_setting('app.tenant', true)")))


def slow_to_close():
    try:
        yield
    finally:
        be_busy("python")


def be_busy(how):
    while True:
        if how == "long query":
            select("SELECT pg_sleep(600)")
        elif how == "enqueue":  # it may wait for a row, in a statement of this type
            fetch_one("SELECT pg_sleep(600)", {}, prepared=True)
        elif how == "plain task":
            plain_task("long query")
        elif how == "other database":
            with closing(connection.copy()) as other, other.cursor() as cursor:
                cursor.execute("SELECT pg_sleep(600)")
        elif how == "short writes":
            Counter.objects.filter(name="none").update(value=1)
            Counter.objects.create(name=uuid.uuid4().hex).delete()
        elif how == "long write":
            Effect.objects.create(operation_id=uuid.uuid4(), epoch=0, label=SLEEP)
        elif how == "program":
            subprocess.run(["sleep", "600"], check=False)
        elif how != "python":
            with transaction.atomic() if how == "transactions" else nullcontext():
                Effect.objects.exists()


plain_task = shared_task(be_busy, name="ordinary.plain_task")


def be_busy_in_savepoint(how):
    """A cancelled query needs a nested block, as the manual says. A write isn't cancelled soon."""
    with nullcontext() if "write" in how else transaction.atomic():
        be_busy(how)


def catch_the_limit(claim, how):
    try:
        if how == "finalizer":  # Python discards the exception that ends it
            next(slow_to_close())
        be_busy(how)
    except SoftTimeLimitExceeded:
        write(claim, "caught")


@operation("ordinary.late", atomic=False, **HASTY)
def late(claim, how: str):
    catch_the_limit(claim, how)


@operation("ordinary.late_awaited", atomic=False, **HASTY)
async def late_awaited(claim, how: str):
    await sync_to_async(catch_the_limit)(claim, how)


@operation("ordinary.late_atomic", **HASTY)
def late_atomic(claim, how: str):
    write(claim, "before")
    try:
        be_busy_in_savepoint(how)
    except SoftTimeLimitExceeded:
        write(claim, "caught")


@operation("ordinary.late_without_savepoint", **HASTY)
def late_without_savepoint(claim):
    write(claim, "before")
    catch_the_limit(claim, "long query")


TOO_LATE = (TimeoutError, SoftTimeLimitExceeded)


@operation("ordinary.late_atomic_by_alias", **HASTY)
def late_atomic_by_alias(claim, how: str):
    write(claim, "before")
    try:
        be_busy_in_savepoint(how)
    except TOO_LATE:
        write(claim, "caught")


@operation("ordinary.late_atomic_awaited", **HASTY)
async def late_atomic_awaited(claim, how: str):
    await sync_to_async(write)(claim, "before")
    try:
        await sync_to_async(be_busy_in_savepoint)(how)
    except asyncio.CancelledError:
        await sync_to_async(write)(claim, "caught")


def enqueue_and_look():
    handle = hooked.enqueue()
    handle.refresh()
    return handle.state


@operation("ordinary.looking", **PATIENT)
def looking() -> str:
    try:
        return enqueue_and_look()
    except SoftTimeLimitExceeded:
        return "too late"


@operation("ordinary.looking_awaited", **PATIENT)
async def looking_awaited() -> str:
    return await sync_to_async(enqueue_and_look)()


@operation("ordinary.careless", **HASTY)
def careless(claim):
    with suppress(Exception):
        be_busy_in_savepoint("long query")
    write(claim)


@operation("ordinary.parent", atomic=False, **STARTING)
def parent(claim):
    write(claim, str(subprocess.Popen(["sleep", "600"]).pid))
    be_busy("python")


@operation("ordinary.parent_awaited", atomic=False, **STARTING)
async def parent_awaited(claim):
    program = await asyncio.create_subprocess_exec("sleep", "600")
    await sync_to_async(write)(claim, str(program.pid))
    await program.wait()


@operation("ordinary.falling_back", atomic=False, **STARTING)
def falling_back() -> int:
    with suppress(SoftTimeLimitExceeded):
        subprocess.run(["sleep", "600"], check=False)
    return subprocess.run(["sleep", "1"], check=False).returncode


@operation("ordinary.shell", atomic=False, soft_time_limit=3, time_limit=5)
def shell(claim, file: str):
    if claim.attempt == 1:
        os.system(f"sleep 600 & echo $! > {file}; wait")  # noqa: S605


@operation("ordinary.spawning", atomic=False, **STARTING)
def spawning(claim):
    write(claim, str(os.posix_spawnp("sleep", ["sleep", "600"], os.environ)))
    be_busy("python")


@operation("ordinary.forking", atomic=False, **STARTING)
def forking(claim):
    (fork := multiprocessing.get_context("fork").Process(target=time.sleep, args=[600])).start()
    write(claim, str(fork.pid))
    fork.join()


@operation("ordinary.acquiring", atomic=False, **HASTY)
def acquiring() -> bool:
    """The limit expires while it waits for a lock. Return whether that is left taken."""
    own = threading.Lock()
    own.acquire()
    (holder := threading.Timer(1.5, own.release)).start()
    with suppress(SoftTimeLimitExceeded):
        own.acquire()
        try:
            be_busy("python")
        finally:
            own.release()
    holder.join()
    return own.locked()
