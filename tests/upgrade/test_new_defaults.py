"""A project upgrades, and then turns on ``SEKALI_DEFAULTS``, while it keeps making calls."""

from concurrent.futures import ThreadPoolExecutor
from uuid import UUID

import psycopg
import pytest

from tests.lab.waiting import wait_until
from tests.own_worker.shop import OwnWorkerShop
from tests.upgrade.releases import previous_release

pytestmark = [pytest.mark.release, pytest.mark.timeout(600), pytest.mark.defaults("")]

ACCOUNT = UUID(int=7)
NEW = {"SEKALI_DEFAULTS": "0.15"}
TASKS = f"""
from pathlib import Path
from uuid import UUID
from locks import leased
from locks.cache import cached
from operations import Dependency

BANK = Dependency("bank", connect_timeout=1, total_timeout=600)

@cached(ttl=3600)
def booked():
    return len(list(Path().glob("*.booked")))

@shared_task(sekali=dict(resource="account:{{pk}}", order="fifo", dependencies=["bank"]))
@leased("account:{{pk}}", ttl=30)
def book(pk, number):
    note("booking", number, "began")
    with BANK.call():
        wait_at("bookings")
    assert booked() == number
    Path(f"{{number}}.booked").touch()
    booked.invalidate()
    note("booking", number, "ended")

def keep_booking(first, as_text):
    number, pk = first, {ACCOUNT!r}
    while number < first + 4 or not Path("next.open").exists():
        for _ in range(2):
            book.apply_async([str(pk) if as_text and number % 2 else pk, number], key=number)
        number += 1
        time.sleep(0.05 * (number - first))  # a slow machine must not get a long backlog
    Path("next.open").unlink()
    return number
"""


@pytest.mark.parametrize("before", ["0.14", ""])
def test_calls_keep_their_order_through_the_upgrade_and_the_switch(
    lab, postgres, broker, locks, tmp_path, tmp_path_factory, before
):
    kept = {"SEKALI_DEFAULTS": before}
    old = previous_release(tmp_path, tmp_path_factory) | kept
    database = postgres.create(f"new_defaults_{before[2:]}")
    with (
        OwnWorkerShop(lab, tmp_path / "shop", database, SEKALI="durable") as shop,
        ThreadPoolExecutor() as threads,
    ):
        shop.callback(lambda: print(shop.logs()))  # noqa: T201  (shown if the test fails)
        shop.project.append("shop/tasks.py", TASKS)

        def under_traffic(env, action=lambda: None):
            stored = shop.stored_calls().total()
            call = f"keep_booking({stored}, {env == NEW})"
            web = threads.submit(shop.evaluate, "shop.tasks", call, **env)
            try:
                wait_until(lambda: web.done() or shop.stored_calls().total() > stored)
                action()
            finally:
                shop.open("next")
            return web.result()

        def replace_worker(name, **env):
            workers.append(shop.worker("-c 2", name=name, **env))
            assert workers.pop(0).terminate(timeout=100) == 0

        shop.open("bookings")
        shop.python("manage.py", "migrate", **old)
        workers = [shop.worker("-c 2", name="old", **old)]
        under_traffic(
            old, lambda: (shop.python("manage.py", "migrate"), replace_worker("new", **kept))
        )
        under_traffic(kept, lambda: replace_worker("switched", **NEW))

        # Calls with the old name are running and waiting when the web process switches.
        (shop.path / "bookings.open").unlink()
        under_traffic(kept)
        under_traffic(NEW)
        shop.open("bookings")
        shop.wait_until_settled()
        count = under_traffic(NEW)
        shop.wait_until_settled()

        assert shop.notes("booking") == [[n, at] for n in range(count) for at in ("began", "ended")]
        assert shop.stored_calls() == {("shop.tasks.book", "done"): count}
        with psycopg.connect(database) as session:
            query = "SELECT resource FROM operations_operation WHERE resource <> '' ORDER BY seq"
            (first,), *_, (last,) = session.execute(query)
        assert ("__type__" in first, last) == (not before, f"account:{ACCOUNT}")
