"""Tasks with one option outlast an outage of their provider, during which PostgreSQL restarts.

The retries have their default delays, and nobody replays anything.
"""

import sys
import threading
from collections import Counter, defaultdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from django.contrib.auth.models import Group
from django.db import connection

from deploy.local import TREE
from operations.models import Attempt, DeadLetter, Operation
from tests.failure_lab import restarts
from tests.host.installation import HostProject
from tests.lab.waiting import PATIENCE, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.new_database]

TASKS = f"{restarts.__name__}.one_option"
ORDERS = [f"{task}-{number}" for number in range(3) for task in ("charge", "refresh", "onboard")]
PROCESSES = 3


class Requests(BaseHTTPRequestHandler):
    def do_POST(self):
        provider, order = self.server, self.path[1:]
        # One call of each task hangs, and the others find the provider overloaded.
        is_spared = provider.mode == "hangs" and not order.endswith("-0")
        mode = "overloaded" if is_spared else provider.mode
        if mode != "overloaded":
            provider.effects[order].add(self.headers["Idempotency-Key"])
        if mode == "hangs":  # it has done the work, and later hangs up without a response
            provider.hanging.append(order)
            provider.hangs_up.wait(PATIENCE)
            return
        self.send_response(503 if mode == "overloaded" else 200)
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture
def provider():
    """Does its work once for each idempotency key."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Requests) as provider:
        provider.mode, provider.effects = "overloaded", defaultdict(set)
        provider.hanging, provider.hangs_up = [], threading.Event()
        thread = threading.Thread(target=provider.serve_forever, args=(0.05,))
        thread.start()
        yield provider
        provider.hangs_up.set()
        provider.shutdown()
        thread.join()


@pytest.fixture
def shop(lab, database, broker, tmp_path, provider):
    env = {"PYTHONPATH": str(TREE), "C_FORCE_ROOT": "1", "REDIS_URL": broker.url}
    env["DJANGO_SETTINGS_MODULE"] = f"{restarts.__name__}.settings"
    env["PROVIDER_URL"] = f"http://127.0.0.1:{provider.server_port}"
    with HostProject(lab, sys.executable, tmp_path, database, **env) as shop:
        yield shop


def dead_letters_once(condition):
    wait_until(lambda: DeadLetter.objects.exists() or condition())
    return list(DeadLetter.objects.values_list("error_type", "message"))


def begin_outage(shop):
    """Return the dead letters when each call has met the outage."""
    options = f"-c {PROCESSES} -l INFO --without-mingle --without-gossip"
    shop.start(f"-m celery -A {TASKS} worker {options}", ready="ready.")
    shop.run("-c", f"import django, {TASKS} as tasks; django.setup(); tasks.send({ORDERS})")
    retried = Attempt.objects.filter(outcome="retry").values("operation").distinct()
    return dead_letters_once(lambda: retried.count() == len(ORDERS))


def test_no_dead_letter_is_left_and_no_effect_is_repeated(shop, provider, postgres):
    assert begin_outage(shop) == []
    provider.mode = "hangs"
    wait_until(lambda: len(provider.hanging) >= PROCESSES)
    postgres.kill()
    provider.mode = "works"
    provider.hangs_up.set()
    postgres.start()
    connection.close()

    done = Operation.objects.filter(state="done")
    assert dead_letters_once(lambda: done.count() == len(ORDERS)) == []
    assert {order: len(keys) for order, keys in provider.effects.items()} == dict.fromkeys(
        ORDERS, 1
    )
    rows = Counter(row.name.partition(":")[0] for row in Group.objects.filter(name__contains=": "))
    began = [f"{order} began" for order in ORDERS if not order.startswith("charge")]
    assert rows == Counter([*began, *(f"{order} ended" for order in ORDERS)])


@pytest.mark.release
def test_without_retries_the_outage_leaves_dead_letters(shop):
    shop.env["NO_RETRIES"] = "1"
    assert {error for error, _ in begin_outage(shop)} == {"HTTPStatusError"}
