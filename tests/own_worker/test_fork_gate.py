"""A child works although one of Sekali's threads held a lock when the fork began."""

import json
import os
import signal

import pytest

from tests.lab.proxy import Proxy
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow

#: A thread holds each lock from before a child's replacement until the fork waits for that thread.
HOLDERS = """
import io, logging, os, signal, threading
from pathlib import Path

from celery import shared_task, signals
from django.core.signals import request_started
from kombu.transport.redis import Channel

from operations import operation
from sekali import fork_gate
from shop.notes import note

MAIN, holding, awaited = os.getpid(), threading.Semaphore(0), threading.Event()
fork_gate.PATIENCE = 60

def working(find=fork_gate._working):
    found = find()
    if fork_gate.PATIENCE and threads and set(threads) <= set(found):
        awaited.set()
    return found

def pause():
    if os.getpid() == MAIN:
        holding.release()
        awaited.wait()

def hold(lock):
    with lock:
        pause()

class SlowFile(io.FileIO):
    def write(self, data):
        pause()
        return super().write(data)

logger, own_lock = logging.Logger("slow"), threading.Lock()
HOLD = {
    "Celery's signal": lambda: hold(signals.beat_init.lock),
    "Django's signal": lambda: hold(request_started.lock),
    "property": lambda: hold(vars(Channel)["subclient"].lock),
    "log": lambda: logger.error("A line"),
    "import": lambda: __import__("shop.slow"),
    "the project's": lambda: hold(own_lock),
}
threads = []

def start_threads():
    if os.getpid() == MAIN and Path("replace.open").exists() and not threads:
        stream = io.TextIOWrapper(io.BufferedWriter(SlowFile("slow.log", "a")))
        logger.addHandler(logging.StreamHandler(stream))
        for name, target in HOLD.items():
            threads.append(fork_gate.Thread(target=target, name=name, daemon=True))
            threads[-1].start()
            holding.acquire()

def close(close=fork_gate._close):
    start_threads()
    close()

fork_gate._close, fork_gate._working = close, working

def use_locks() -> None:
    if not threads:
        Path("replace.open").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    for name, use in HOLD.items():
        use()
        note("used", name)

def hanging_locks():
    # Without any patience, try each lock in a process that an alarm ends.
    fork_gate.PATIENCE = 0
    fork_gate.log.logger.addFilter(lambda line: note(line.msg, line.threads))
    fork_gate.install()
    Path("replace.open").touch()
    for name, use in HOLD.items():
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
from shop.operations import pause

pause()
"""
LOCKS = ["Celery's signal", "Django's signal", "property", "log", "import", "the project's"]

PRELUDE = """
import json, logging, os, threading, time
from sekali import fork_gate

fork_gate.PATIENCE, warnings, seen = 3600, [], []
fork_gate.log.logger.addFilter(lambda line: warnings.append(line.threads))

def fork(in_child=int):
    fork_gate.install()
    if (pid := os.fork()) == 0:
        os._exit(in_child())
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

def start(target):
    began = threading.Event()
    run = lambda: (began.set(), target())
    fork_gate.Thread(target=run, name=target.__name__, daemon=True).start()
    began.wait()
"""
HOOK_OF_PROJECT = """
def join_a_thread_that_logs():
    thread = threading.Thread(target=logging.error, args=["A line"], daemon=True)
    thread.start()
    thread.join(20)
    seen.append("blocked" if thread.is_alive() else "joined")

logging.basicConfig(filename="lines.log")
os.register_at_fork(before=join_a_thread_that_logs)
fork(), fork()
"""
BUSY_THREAD = """
lock = threading.Lock()

def work():
    while True:
        with lock:
            time.sleep(0.002)
        fork_gate.give_way()

def fork_often():
    seen.extend([fork(lock.locked) for _ in range(10)])

os.register_at_fork(before=lambda: time.sleep(0.01))  # runs once the gate has closed
fork_gate.install()
start(work)
other = threading.Thread(target=fork_often)
other.start(), fork_often(), other.join()
"""
SLOW_STEP = """
renewed = threading.Semaphore(0)

def renew():
    while True:
        fork_gate.sleep(0.01)
        if fork_gate._holds:
            renewed.release()

start(renew)
start(lambda: seen.extend([renewed.acquire(timeout=60) for _ in range(3)]))
fork()
"""
STALLED_STEP = """
goes_on, has_rested = threading.Event(), threading.Event()

def stall():
    goes_on.wait()
    fork_gate.give_way()
    has_rested.set()
    while not fork_gate._holds:
        time.sleep(0.05)

start(stall)
for fork_gate.PATIENCE in 0.01, 3600:
    fork()
goes_on.set(), has_rested.wait(), fork()
"""
SILENT_DATABASE = """
import django
django.setup()
from operations.store.database import execute

LOCK = "SELECT pg_advisory_lock(1)"
execute(LOCK, {})
start(lambda: execute(LOCK, {}))
while not execute("SELECT FROM pg_locks WHERE pg_backend_pid() = ANY(pg_blocking_pids(pid))", {}):
    time.sleep(0.01)
fork_gate.PATIENCE = 60
seen.append(fork())
"""
PLANNED_FORK = """
renewed, stall = threading.Semaphore(0), threading.Event().wait

def renew():
    while True:
        fork_gate.sleep(0.01)
        renewed.release()

start(stall), start(renew)
planned = fork_gate.PlannedFork()
for _ in range(3):
    while not renewed.acquire(timeout=0.01):
        assert not planned.try_now(fork)
fork_gate.PATIENCE = 1
planned = fork_gate.PlannedFork()
fork_gate.PATIENCE = 3600
while not planned.try_now(fork):
    time.sleep(0.01)
"""
#: A thread is at work until the test opens a gate.
LONG_STEP = """
import os, signal
from celery import shared_task, signals
from sekali import fork_gate
from shop.notes import note, wait_at

fork_gate.PATIENCE = 3600

@signals.worker_ready.connect
def start_step(**_):
    fork_gate.Thread(target=wait_at, args=["step"], daemon=True).start()

@signals.worker_process_init.connect
def note_child(**_):
    note("child", os.getpid())

@shared_task(sekali=False)
def die():
    os.kill(os.getpid(), signal.SIGKILL)

@shared_task(sekali=False, soft_time_limit=1)
def hang():
    wait_at("never")
"""
OPERATION = """
from operations import operation

@operation("shop.greet")
def greet() -> None:
    note("greeted")
"""
SHORT_LIVED_CHILDREN = """
import os, signal, threading
from celery import signals
from shop.notes import note

@signals.worker_process_init.connect
def die_soon(**_):
    note("child", os.getpid())
    threading.Timer(1, os.kill, [os.getpid(), signal.SIGKILL]).start()
"""


@pytest.fixture
def shop(new_shop):
    shop = new_shop("durable")
    (shop.path / "shop/operations.py").write_text(HOLDERS)
    (shop.path / "shop/slow.py").write_text(SLOW_MODULE)
    return shop


@pytest.fixture
def run(new_shop):
    """Run a program, and return what it has seen and the threads that each warning named."""
    shop, end = new_shop("durable"), "print(json.dumps([seen, warnings]), flush=True); os._exit(0)"
    return lambda program: json.loads(shop.python("-c", PRELUDE + program + end).splitlines()[-1])


@pytest.mark.in_ci("celery worker")
@pytest.mark.parametrize("kind", ["celery worker", "sekali_worker"])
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
    assert shop.notes("fork_not_safe") == [[LOCKS]] * len(LOCKS)


def test_forks_block_no_hook_of_the_project(run):
    assert run(HOOK_OF_PROJECT) == [["joined", "joined"], []]


def test_a_thread_stays_at_rest_until_each_of_two_forks_is_done(run):
    assert run(BUSY_THREAD) == [[0] * 20, []]


def test_other_threads_take_steps_while_a_fork_waits_for_one(run):
    assert run(SLOW_STEP) == [[True] * 3, []]


def test_a_stalled_step_delays_one_fork_and_the_next_step_is_awaited_again(run):
    assert run(STALLED_STEP) == [[], [["stall"], ["stall"]]]


def test_a_planned_fork_lets_other_threads_work_and_gives_up_on_a_stalled_one(run):
    assert run(PLANNED_FORK) == [[], [["wait"]]]


@pytest.mark.release
def test_a_waiting_fork_delays_no_message_or_time_limit(new_shop):
    shop = new_shop("durable")
    (shop.path / "shop/step.py").write_text(LONG_STEP)
    worker = shop.worker("-c 2 -I shop.step")
    shop.evaluate("shop.step", "die.delay().id")
    wait_until(lambda: "WorkerLostError" in worker.output())
    shop.evaluate("shop.step", "hang.delay().id")
    wait_until(lambda: "SoftTimeLimitExceeded" in worker.output())
    assert len(shop.notes("child")) == 2
    shop.open("step")
    wait_until(lambda: len(shop.notes("child")) == 3)
    assert "fork_not_safe" not in worker.output()


@pytest.mark.release
def test_a_waiting_fork_delays_no_operation_after_a_reconnection(new_shop, broker):
    with Proxy(broker.url) as proxy:
        shop = new_shop("durable", BROKER_URL=proxy.url, REDIS_URL=proxy.url)
        (shop.path / "shop/operations.py").write_text(LONG_STEP + OPERATION)
        worker = shop.project.start("manage.py sekali_worker -c 2", ready=" ready.")
        wait_until(lambda: len(shop.notes("child")) == 2)
        proxy.reset_all()
        wait_until(lambda: worker.output().count("Connected to ") == 2)
        os.kill(shop.notes("child")[0][0], signal.SIGKILL)
        wait_until(lambda: "exited with" in worker.output())
        shop.evaluate("shop.operations", "bool(greet.enqueue())")
        wait_until(lambda: shop.notes("greeted"))
        assert len(shop.notes("child")) == 2
        shop.open("step")
        wait_until(lambda: len(shop.notes("child")) == 3)


def test_a_fork_does_not_wait_for_a_silent_database(run):
    assert run(SILENT_DATABASE) == [[0], []]


@pytest.mark.release
def test_all_threads_of_a_worker_rest_while_the_database_hangs(new_shop):
    shop = new_shop("durable")
    (shop.path / "shop/mortal.py").write_text(SHORT_LIVED_CHILDREN)
    with Proxy(shop.database) as proxy:
        worker = shop.worker("-c 1 -I shop.mortal", PGPORT=str(proxy.port))
        wait_until(lambda: len(shop.notes("child")) >= 4 and proxy.requests)
        proxy.black_hole()
        wait_until(lambda: len(shop.notes("child")) >= 20 and proxy.swallowed)
        assert "fork_not_safe" not in worker.output()
