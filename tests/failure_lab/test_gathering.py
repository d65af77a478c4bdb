"""An async task gathers requests, while one of them fails and PostgreSQL or the worker dies.

No coroutine may send anything once a later run of its call has begun.
"""

import random
import sys
import time
from collections import Counter

import pytest
from django.contrib.auth.models import Group
from django.db import connection

from deploy.local import TREE
from operations.models import DeadLetter, Operation
from tests.failure_lab import restarts
from tests.failure_lab.seed import IS_CHAOS, SEED
from tests.host.installation import HostProject
from tests.lab.waiting import wait_until
from tests.own_worker.project.shop.notes import read_notes

pytestmark = [pytest.mark.slow, pytest.mark.new_database]

TASKS = f"{restarts.__name__}.gathering"


class Announcer(HostProject):
    def __init__(self, lab, directory, database):
        env = {"PYTHONPATH": str(TREE), "C_FORCE_ROOT": "1", "REDIS_URL": lab.broker.url}
        env["DJANGO_SETTINGS_MODULE"] = f"{restarts.__name__}.settings"
        super().__init__(lab, sys.executable, directory, database, **env)
        self.count = 0
        (directory / "notes").touch()

    def start_worker(self, pool):
        options = f"-P {pool} -c 3 -l INFO --without-mingle --without-gossip"
        self.worker = self.start(f"-m celery -A {TASKS} worker {options}", ready="ready.")

    def send(self, count):
        orders = [f"order-{self.count + n}" for n in range(count)]
        self.run("-c", f"import django, {TASKS} as t; django.setup(); t.send({orders})")
        self.count += count

    def check(self):
        """Wait until each call has ended, and return the number of mails for each order."""
        connection.close()
        wait_until(lambda: not Operation.objects.filter(state__in=["pending", "running"]).exists())
        latest, mails = {}, Counter()
        for subject, order, run in read_notes(self.path):
            if subject == "began":
                latest[order] = run
            else:
                assert run == latest[order], f"a run for {order} went on beside a later one"
                mails[order] += 1
        assert not list(DeadLetter.objects.values_list("message"))
        assert Group.objects.filter(name__startswith="order-").count() == 3 * self.count
        return mails


@pytest.fixture
def shop(lab, database, broker, tmp_path):
    with Announcer(lab, tmp_path, database) as shop:
        yield shop


@pytest.mark.timeout(1800)
@pytest.mark.in_ci("threads")
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_no_coroutine_works_beside_a_later_run(shop, postgres, pool):
    def restart_database():
        chance.choice([postgres.shut_down, postgres.kill])()
        time.sleep(chance.uniform(0, 2))
        postgres.start()

    def restart_worker():
        shop.worker.kill()
        shop.start_worker(pool)

    print(f"CHAOS_SEED={SEED}")  # noqa: T201  (shown when the test fails)
    chance = random.Random(SEED)
    shop.start_worker(pool)
    shop.send(6)
    assert list(shop.check().values()) == [3] * 6  # without a crash, no mail is repeated
    for fault in [restart_database, restart_worker] * 3 if IS_CHAOS else [restart_database]:
        shop.send(6)
        time.sleep(chance.uniform(0, 0.7))
        fault()
        shop.check()


@pytest.mark.release
def test_without_the_guard_one_does(shop):
    shop.env["NO_GUARD"] = "1"
    shop.start_worker("threads")
    shop.send(6)
    with pytest.raises(AssertionError, match="went on beside a later one"):
        shop.check()
