"""A signal to stop arrives while the main process of ``celery worker`` waits for the database."""

import os
import signal

import psycopg
import pytest

from operations.celery.calls import held_signals
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow

#: The main process gets ``$SIGNALS`` in the first round trip that the module ``$SENDER`` makes.
INTERRUPTED = """
import os, signal, threading, traceback
from pathlib import Path

import psycopg
from celery import chord, shared_task, signals
from django.contrib.auth.models import Group
from django.db import connection

from shop.notes import is_first_time, note, wait_at
from shop.tasks import echo, total, work

MAIN = os.getpid(), threading.get_ident()

def wait(raw, *args, wait=psycopg.Connection.wait, **options):
    if (os.getpid(), threading.get_ident()) == MAIN and raw.lock.locked():
        files = [frame.filename for frame in traceback.extract_stack()]
        if any(file.endswith(os.environ["SENDER"]) for file in files) and is_first_time("signal"):
            for name in os.environ["SIGNALS"].split():
                signal.raise_signal(signal.Signals[name])
    return wait(raw, *args, **options)

if "SIGNALS" in os.environ:
    psycopg.Connection.wait = wait

@signals.worker_ready.connect
def remove_guard(**_):
    if "UNGUARDED" in os.environ:
        from operations.celery.calls import held_signals
        held_signals.worker_pid = None

@signals.worker_shutting_down.connect
def record_shutdown(how, **_):
    note("connection is busy", bool(connection.connection and connection.connection.lock.locked()))
    Group.objects.create(name=how)

@shared_task(time_limit=1)
def overrun():
    wait_at("never")

@shared_task(retry_on_worker_lost=True, max_retries=0)
def die():
    os.kill(os.getpid(), signal.SIGKILL)

def fail_in_main_process(task):
    # The main process stores the outcome, and counts the chord's part or stores the errback.
    if os.environ["SENDER"] == "recording.py":
        chord([task.si(), echo.si(1)], total.s()).delay()
    else:
        task.apply_async(link_error=echo.si("failed"))
"""
STORES_OUTCOME, STORES_CALL, COUNTS_PART = "writes.py", "caller/database.py", "recording.py"


def interrupt(new_shop, sender, signals, task="die", **env):
    """Return a shop and its worker, which gets the signals while the call "held" is running."""
    shop = new_shop("durable", SENDER=sender)
    shop.project.append("shop/interrupted.py", INTERRUPTED)
    worker = shop.worker("-c 2 -I shop.interrupted", SIGNALS=signals, **env)
    shop.evaluate("shop.interrupted", "work.delay('held', gate='held').id")
    wait_until(lambda: shop.notes("start"))
    shop.evaluate("shop.interrupted", f"fail_in_main_process({task})")
    wait_until(lambda: shop.notes("connection is busy"))
    return shop, worker


def column(shop, query):
    with psycopg.connect(shop.database) as session:
        return [value for (value,) in session.execute(query)]


@pytest.mark.in_ci(f"{STORES_OUTCOME}-SIGQUIT-die")
@pytest.mark.parametrize(
    ("sender", "signals", "task"),
    [
        (STORES_OUTCOME, "SIGQUIT", "die"),
        (STORES_OUTCOME, "SIGINT SIGINT", "die"),
        (STORES_CALL, "SIGQUIT", "die"),
        (COUNTS_PART, "SIGQUIT", "die"),
        (COUNTS_PART, "SIGQUIT", "overrun"),
    ],
)
def test_a_cold_shutdown_ends_the_worker_and_gives_its_call_back(new_shop, sender, signals, task):
    shop, worker = interrupt(new_shop, sender, signals, task)
    wait_until(lambda: not worker.is_running)
    assert "Cold" in column(shop, "SELECT name FROM auth_group")
    assert shop.stored_calls()["shop.tasks.work", "pending"] == 1
    assert column(shop, "SELECT losses FROM operations_operation WHERE kind ~ 'work'") == [0]


@pytest.mark.release
def test_a_receiver_can_use_the_database_in_a_warm_shutdown(new_shop):
    shop, worker = interrupt(new_shop, STORES_OUTCOME, "SIGTERM")
    shop.open("held")
    wait_until(lambda: not worker.is_running)
    assert (worker.returncode, shop.notes("connection is busy")) == (0, [[False]])
    assert "Warm" in column(shop, "SELECT name FROM auth_group")
    assert shop.stored_calls()["shop.tasks.work", "done"] == 1


@pytest.mark.release
@pytest.mark.parametrize("sender", [STORES_OUTCOME, STORES_CALL, COUNTS_PART])
def test_a_signal_that_is_not_held_finds_the_connection_locked(new_shop, sender):
    """The negative control. The receiver then waits for that lock for ever."""
    shop, _ = interrupt(new_shop, sender, "SIGTERM", UNGUARDED="1")
    assert shop.notes("connection is busy") == [[True]]


@pytest.mark.parametrize("handler", [None, signal.SIG_IGN, signal.SIG_DFL, print])
def test_only_a_handler_in_python_is_replaced(monkeypatch, handler):
    """None is the handler of a program that embeds Python. Python could not restore it."""
    handlers = dict.fromkeys((signal.SIGTERM, signal.SIGINT, signal.SIGQUIT), handler)

    def install(number, new):
        old, handlers[number] = handlers[number], new
        return old

    with monkeypatch.context() as patch:
        patch.setattr(held_signals, "worker_pid", os.getpid())
        patch.setattr(signal, "getsignal", handlers.get)
        patch.setattr(signal, "signal", install)
        with held_signals.held():
            assert (handler in handlers.values()) == (handler is not print)
    assert set(handlers.values()) == {handler}
