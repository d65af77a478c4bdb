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
tried = {"_logs_are_idle": threading.Event(), "_imports_of_other_threads": threading.Event()}
inherited_locks.PATIENCE = 60

def watched(name, function):
    result = function()
    if threads and inherited_locks.PATIENCE:
        tried[name].set()
    return result

for name in tried:
    setattr(inherited_locks, name, partial(watched, name, getattr(inherited_locks, name)))

def pause(until=forked):
    if os.getpid() == MAIN:
        holding.release()
        until.wait()

def hold(lock):
    with lock:
        pause()

class SlowFile(io.FileIO):
    def write(self, data):
        pause(tried["_logs_are_idle"])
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
    for name, use in USE.items():
        use()
        note("used", name)

def hanging_locks():
    # Without new locks or any patience, try each lock in a process that an alarm ends.
    inherited_locks.PATIENCE, forked.set = 0, lambda: None
    inherited_locks.log.logger.addFilter(lambda line: note(line.msg, line.imports))
    inherited_locks.wait_before_forks()
    Path("replace.open").touch()
    for name, use in USE.items():
        if (pid := os.fork()) == 0:
            signal.alarm(1)
            use()
            os._exit(0)
        if os.waitpid(pid, 0)[1] == signal.SIGALRM:
            note("hangs", name)
    os._exit(0)

as_task = shared_task(use_locks)
as_operation = operation("shop.locks")(use_locks)
"""
SLOW_MODULE = """
from shop.operations import pause, tried

pause(tried["_imports_of_other_threads"])
"""
LOCKS = ["pool", "blocking pool", "Celery's signal", "Django's signal", "property", "log", "import"]

FORKS_TWICE = """
import logging, os, threading
from operations.attempts import inherited_locks

def join_a_thread_that_logs():
    thread = threading.Thread(target=logging.error, args=["A line"], daemon=True)
    thread.start()
    thread.join(20)
    print("blocked" if thread.is_alive() else "joined", flush=True)

logging.basicConfig(filename="lines.log")
os.register_at_fork(before=join_a_thread_that_logs)
inherited_locks.{function}()
for _ in range(2):
    if os.fork() == 0:
        os._exit(0)
    os.wait()
print(inherited_locks._lock_owners.cache_info().misses)
"""


@pytest.fixture
def shop(new_shop):
    shop = new_shop("durable")
    (shop.path / "shop/operations.py").write_text(HOLDERS)
    (shop.path / "shop/slow.py").write_text(SLOW_MODULE)
    return shop


@pytest.mark.parametrize("kind", ["celery worker", "sekali_worker", "sekali_worker --threads 2"])
def test_the_replacement_of_a_killed_child_gets_every_lock(shop, kind):
    if kind == "celery worker":
        worker, call = shop.worker("-c 1 -I shop.operations"), "as_task.delay()"
    else:
        worker, call = shop.project.start(f"manage.py {kind} -c 1"), "as_operation.enqueue()"
    shop.evaluate("shop.operations", f"bool({call})")
    wait_until(lambda: shop.notes("used") == [[name] for name in LOCKS])
    assert "fork_not_safe" not in worker.output()


def test_an_unprotected_child_hangs_on_each_lock_and_the_parent_warns(shop):
    shop.python(
        "-c", "import django; django.setup(); import shop.operations as o; o.hanging_locks()"
    )
    assert shop.notes("hangs") == [[name] for name in LOCKS]
    assert shop.notes("fork_not_safe") == [[["shop.slow"]]] * len(LOCKS)


@pytest.mark.parametrize("function", ["unlock_in_forks", "wait_before_forks"])
def test_forks_block_no_hook_of_the_project_and_share_one_search(shop, function):
    output = shop.python("-c", FORKS_TWICE.format(function=function))
    assert output.split() == ["joined", "joined", "1"]
