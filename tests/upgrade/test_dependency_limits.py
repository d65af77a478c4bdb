"""Breakers, ``rate`` and ``per`` strand no call, while workers of 0.13.0 run."""

import secrets

import psycopg
import pytest

from tests.lab.waiting import wait_until
from tests.own_worker.shop import OwnWorkerShop
from tests.upgrade.releases import COMMITS, previous_release

pytestmark = [pytest.mark.release, pytest.mark.timeout(600), pytest.mark.defaults("")]

TASKS = """
import os
from operations import Dependency, DependencyError
from operations.models import Operation

limits = {} if "IS_OLD" in os.environ else {"rate": "50/s", "per": "{account}"}
CRM = Dependency("crm", connect_timeout=1, total_timeout=1, **limits)

@shared_task(sekali={"dependencies": ["crm"], "resource": "{account}", "order": "fifo"})
def push(account, wait=0):
    with CRM.call():
        if wait:
            raise DependencyError("crm", retry_after=wait)
"""
OUTAGE = """
from operations import operation
from operations.dependencies import BreakerPolicy
from shop.notes import note

def dependency(name, cooldown, **options):
    policy = BreakerPolicy(minimum=1, ratio=0, cooldown=cooldown, longest_cooldown=cooldown, ramp=0)
    return Dependency(name, connect_timeout=1, total_timeout=1, breaker=policy, **options)

BANK = dependency("bank", 1)
HOOKS = dependency("hooks", 3600, **(limits and limits | {"rate": "4/s"}))
RETRIES = {"max_retries": 500, "retry_backoff": [0.1], "atomic": False}

def ask(service, name):
    with service.call():
        note(name)
        if not os.path.exists(f"{name}.open"):
            raise DependencyError(service.name)

@operation("crm.send", dependencies=["hooks"], **RETRIES)
def send(account: str):
    if limits:
        ask(HOOKS, account)

@operation("crm.pay", dependencies=["bank"], **RETRIES)
def pay():
    ask(BANK, "bank")

@shared_task(name="crm.refund", autoretry_for=(DependencyError,), max_retries=None,
    default_retry_delay=0.1, sekali={"dependencies": ["bank"]})
def refund():
    ask(BANK, "bank")
"""


@pytest.fixture
def old(tmp_path, tmp_path_factory):
    return previous_release(tmp_path, tmp_path_factory, COMMITS["0.13.0"]) | {"IS_OLD": "1"}


@pytest.fixture
def shop(lab, postgres, broker, locks, tmp_path):
    database = postgres.create(f"limits_deploy_{secrets.token_hex(4)}")
    with OwnWorkerShop(lab, tmp_path / "shop", database, SEKALI="durable") as shop:
        shop.callback(lambda: print(shop.logs()))  # noqa: T201  (shown if the test fails)
        shop.project.append("shop/tasks.py", TASKS)
        shop.python("manage.py", "migrate")
        yield shop


def test_each_release_runs_the_calls_of_the_other(shop, old):
    shop.evaluate("shop.tasks", "[push.delay(1, wait).id for wait in (3600, 0, 0)]")
    shop.evaluate("shop.tasks", "push.delay(2).id", **old)
    new_worker = shop.worker("-c 1", name="new")
    wait_until(lambda: shop.stored_calls()["shop.tasks.push", "done"])
    assert shop.evaluate("shop.tasks", "Operation.objects.filter(throttled=True).count()") == 2

    shop.worker("-c 1", name="old", **old)
    shop.evaluate("shop.tasks", "push.delay(3).id")
    wait_until(lambda: shop.stored_calls()["shop.tasks.push", "done"] >= 2)
    assert new_worker.terminate(timeout=100) == 0
    wait_until(lambda: shop.stored_calls()["shop.tasks.push", "done"] == 4)


def test_workers_with_threads_share_breakers_and_hand_over_held_calls(shop, old):
    def select(query):
        with psycopg.connect(shop.database) as session:
            return [value for (value,) in session.execute(query)]

    def wait_until_done(count):
        done = "SELECT id FROM operations_operation WHERE kind ~ 'crm[.]' AND state = 'done'"
        wait_until(lambda: len(select(done)) == count, every=0.3)

    def wait_for_trials():
        wait_until(lambda: shop.evaluate("shop.tasks", "BANK.status().state") != "closed")
        before = len(shop.notes("bank"))
        wait_until(lambda: len(shop.notes("bank")) >= before + 3)

    threads = "manage.py sekali_worker -c 1 --threads 4"
    shop.project.append("shop/tasks.py", OUTAGE)
    shop.project.append("shop/operations.py", "import shop.tasks")
    shop.open("ann")
    shop.evaluate("shop.tasks", "len([send.enqueue(name) for name in ['bob'] * 20 + ['ann'] * 9])")
    new_worker = shop.project.start(threads)
    wait_until_done(9)
    wait_until(lambda: select("SELECT key FROM operations_heldvalue WHERE cooldown > 0") == ["bob"])
    assert len(shop.notes("bob")) <= 4  # one for each thread
    starts = select("SELECT started_at FROM operations_operation WHERE rate_key = 'ann' ORDER BY 1")
    assert (starts[-1] - starts[0]).total_seconds() >= 2

    # The new release opens the breaker, both make trials, and the old one runs the backlog.
    shop.evaluate("shop.tasks", "len([(pay.enqueue(), refund.delay()) for _ in range(5)])")
    wait_for_trials()
    shop.worker("-c 1", name="old", **old)
    shop.project.env = shop.env | old
    old_worker = shop.project.start(threads)
    shop.project.env = shop.env
    wait_for_trials()
    assert new_worker.terminate(timeout=100) == 0
    shop.open("bank")
    wait_until_done(39)

    # The new release takes over a breaker that the old one has opened.
    (shop.path / "bank.open").unlink()
    shop.evaluate("shop.tasks", "len([pay.enqueue() for _ in range(5)])", **old)
    wait_for_trials()
    assert old_worker.terminate(timeout=100) == 0
    shop.project.start(threads)
    shop.open("bank")
    wait_until_done(44)
