"""A child works although another thread of the main process held a lock when the fork began."""

import pytest

from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow

#: A thread holds each lock from before a child's replacement until the fork waits or is done.
HOLDERS = """
import io, logging, os, signal, threading, time
from functools import partial
from pathlib import Path

import redis
from celery import shared_task, signals
from django.core.signals import request_started
from kombu.transport.redis import Channel

from operations import operation
from operations.attempts import inherited_locks
from shop.notes import note

MAIN, holding, forked = os.getpid(), threading.Semaphore(0), threading.Event()
tried = {"_acquire_logs": threading.Event(), "_imports_of_other_threads": threading.Event()}
inherited_locks.PATIENCE = float(os.environ.get("FORK_PATIENCE", 120))
if "UNPROTECTED" in os.environ:
    inherited_locks._replace_locks = lambda: None

def watched(name, function):
    result = function()
    if threads:
        tried[name].set()
    return result

for name in tried:
    setattr(inherited_locks, name, partial(watched, name, getattr(inherited_locks, name)))

def pause(until=forked):
    if os.getpid() == MAIN:
        holding.release()
        while not (until.wait(0.01) and "UNPROTECTED" not in os.environ or forked.is_set()):
            time.sleep(0.01)

def hold(lock):
    with lock:
        pause()

class SlowFile(io.FileIO):
    def write(self, data):
        pause(tried["_acquire_logs"])
        return super().write(data)

url = os.environ["REDIS_URL"]
pool, blocking = redis.ConnectionPool.from_url(url), redis.BlockingConnectionPool.from_url(url)
logger = logging.Logger("slow")
HOLD = {
    "pool": lambda: hold(pool._lock),
    "blocking pool": lambda: hold(blocking._lock),
    "Celery's signal": lambda: hold(signals.beat_init.lock),
    "Django's signal": lambda: hold(request_started.lock),
    "property": lambda: hold(vars(Channel)["subclient"].lock),
    "log": lambda: logger.error("A line"),
    "import": lambda: __import__("shop.slow"),
}
USE = HOLD | {
    "pool": lambda: redis.Redis(connection_pool=pool).ping(),
    "blocking pool": lambda: redis.Redis(connection_pool=blocking).ping(),
}
threads = []

def start_threads():
    if os.getpid() == MAIN and Path("replace.open").exists() and not threads:
        USE["blocking pool"]()
        stream = io.TextIOWrapper(io.BufferedWriter(SlowFile("slow.log", "a")))
        logger.addHandler(logging.StreamHandler(stream))
        for target in HOLD.values():
            threads.append(threading.Thread(target=target, daemon=True))
            threads[-1].start()
            holding.acquire()

def wait_for_threads(pid, wait=inherited_locks._wait_for_threads):
    start_threads()
    wait(pid)

inherited_locks._wait_for_threads = wait_for_threads
os.register_at_fork(after_in_parent=lambda: threads and forked.set())

def use_locks() -> None:
    if not threads:
        Path("replace.open").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if "UNPROTECTED" in os.environ:
        # Try each lock in its own process, which the alarm ends if it hangs.
        for name, use in USE.items():
            if (pid := os.fork()) == 0:
                signal.alarm(1)
                use()
                os._exit(0)
            note("used", name, os.waitpid(pid, 0)[1] != signal.SIGALRM)
    else:
        for name, use in USE.items():
            use()
            note("used", name, True)

as_task = shared_task(use_locks)
as_operation = operation("shop.locks")(use_locks)
"""
SLOW_MODULE = """
from shop.operations import pause, tried

pause(tried["_imports_of_other_threads"])
"""
LOCKS = ["pool", "blocking pool", "Celery's signal", "Django's signal", "property", "log", "import"]


def replace_child(shop, kind):
    """Kill a worker's child, and return the worker and whether the next child got each lock."""
    (shop.path / "shop/operations.py").write_text(HOLDERS)
    (shop.path / "shop/slow.py").write_text(SLOW_MODULE)
    if kind == "celery worker":
        worker, call = shop.worker("-c 1 -I shop.operations"), "as_task.delay()"
    else:
        worker, call = shop.project.start(f"manage.py {kind} -c 1"), "as_operation.enqueue()"
    shop.evaluate("shop.operations", f"bool({call})")
    wait_until(lambda: len(shop.notes("used")) >= len(LOCKS))
    return worker, dict(shop.notes("used"))


@pytest.mark.parametrize("kind", ["celery worker", "sekali_worker", "sekali_worker --threads 2"])
def test_a_new_child_gets_every_lock(new_shop, kind):
    worker, used = replace_child(new_shop("durable"), kind)
    assert used == dict.fromkeys(LOCKS, True)
    assert "fork_not_safe" not in worker.output()


def test_a_child_hangs_on_each_lock_without_new_locks_and_after_the_wait_has_timed_out(new_shop):
    shop = new_shop("durable", UNPROTECTED="1", FORK_PATIENCE="0.1")
    worker, used = replace_child(shop, "celery worker")
    assert used == dict.fromkeys(LOCKS, False)
    assert "fork_not_safe" in worker.output()
    assert "shop.slow" in worker.output()
