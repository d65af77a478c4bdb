"""PostgreSQL restarts under tasks that call others and have errbacks, and nobody replays anything.

In the first round, the running tasks go on while the database is down. In the other rounds, the
server stops or is killed at a random moment.
"""

import random
import sys
import time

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

TASKS = f"{restarts.__name__}.tasks"
#: What an order must leave in the database, by its first task.
ROWS = {
    "place": ("opened", "placed", "shipped"),
    "confirm": ("shipped",),
    "charge": ("cancelled: failed", "alerted: Declined"),
}


class Shop(HostProject):
    def __init__(self, lab, directory, database):
        env = {"PYTHONPATH": str(TREE), "C_FORCE_ROOT": "1", "REDIS_URL": lab.broker.url}
        env["DJANGO_SETTINGS_MODULE"] = f"{restarts.__name__}.settings"
        super().__init__(lab, sys.executable, directory, database, **env)
        self.orders = []
        (directory / "notes").touch()

    def start_worker(self):
        options = f"-c {len(ROWS)} -l INFO --without-mingle --without-gossip"
        self.worker = self.start(f"-m celery -A {TASKS} worker {options}", ready="ready.")

    def send(self, each, seconds=0):
        orders = [f"{task}-{len(self.orders) + n}" for n in range(each) for task in ROWS]
        self.run("-c", f"import django, {TASKS} as t; django.setup(); t.send({orders}, {seconds})")
        self.orders += orders

    def noted(self, subject):
        return sorted(order for first, order in read_notes(self.path) if first == subject)

    def wrong_rows(self):
        expected = {
            f"{order} {row}" for order in self.orders for row in ROWS[order.partition("-")[0]]
        }
        return expected ^ {row.name for row in Group.objects.filter(name__regex=r"^\w+-\d+ ")}

    def settle(self):
        """Wait for the rows too, since a call that was made in an outage is at first not stored."""
        connection.close()
        is_open = Operation.objects.filter(finished_at=None).exists
        wait_until(lambda: DeadLetter.objects.exists() or not (self.wrong_rows() or is_open()))
        assert not list(DeadLetter.objects.values_list("kind", "message")), "a dead letter is left"


@pytest.fixture
def shop(lab, database, broker, tmp_path):
    with Shop(lab, tmp_path, database) as shop:
        yield shop


def end_during_an_outage(shop, postgres):
    (shop.path / "hold").touch()
    shop.start_worker()
    shop.send(1)
    wait_until(lambda: shop.noted("began") == sorted(shop.orders))
    postgres.shut_down()
    (shop.path / "hold").unlink()
    # Two calls of ``ship`` and two errbacks go out without a row.
    wait_until(lambda: shop.worker.output().count("A worker will store the call") >= 4)
    postgres.start()
    shop.settle()


@pytest.mark.timeout(1800)
def test_no_task_that_is_safe_to_repeat_leaves_a_dead_letter(shop, postgres):
    print(f"CHAOS_SEED={SEED}")  # noqa: T201  (shown when the test fails)
    chance = random.Random(SEED)
    end_during_an_outage(shop, postgres)
    for _ in range(15 if IS_CHAOS else 1):
        shop.send(4, seconds=chance.uniform(0, 0.3))
        time.sleep(chance.uniform(0, 0.5))
        chance.choice([postgres.shut_down, postgres.kill])()
        time.sleep(chance.uniform(0, 3))
        postgres.start()
        shop.settle()
    assert shop.noted("mail") == sorted(each for each in shop.orders if "confirm" in each)
    assert shop.worker.is_running


@pytest.mark.release
def test_a_task_that_is_not_safe_to_repeat_does(shop, postgres):
    shop.env["NO_RERUN"] = "1"
    with pytest.raises(AssertionError, match="a dead letter is left"):
        end_during_an_outage(shop, postgres)
