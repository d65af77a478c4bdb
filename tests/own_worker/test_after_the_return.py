"""The Redis that is the result backend, and mostly the broker too, is down when tasks return."""

from contextlib import ExitStack

import psycopg
import pytest

from tests.lab.proxy import Proxy
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow

RUNS = ["atomic", "fans out", "leased", "part", "plain", "to chord", "to two"]
#: What each follow-up gets.
FOLLOW_UPS = {
    "chain": "atomic",
    "body": ["leased", "part"],
    "linked body": ["to chord", "to chord"],
    "joined": ["fans out", "fans out"],
    "first link": "to two",
    "second link": "to two",
}
PARTS = {"left": "to chord", "right": "to chord", "one": "fans out", "two": "fans out"}


@pytest.fixture
def wires():
    with ExitStack() as stack:
        yield stack


@pytest.mark.parametrize(
    ("pool", "database_is_away"),
    [
        ("prefork", False),
        pytest.param("threads", False, marks=pytest.mark.release),
        pytest.param("prefork", True, marks=pytest.mark.release),
    ],
)
def test_everything_runs_once_and_gets_its_result(new_shop, broker, wires, pool, database_is_away):
    settings = {"DJANGO_SETTINGS_MODULE": "mysite.chord_settings", "TASKS": "shop.returned"}
    shop = new_shop("durable", RESULTS=broker.url, EARLY_RESEND="1", **settings)

    def unreported():
        with psycopg.connect(shop.database) as session:
            return session.execute("SELECT FROM operations_unreportedsuccess").rowcount

    wire = wires.enter_context(Proxy(shop.database))
    worker = shop.worker(f"-c {len(RUNS)} -P {pool}", PGPORT=str(wire.port))
    # Without the database, an atomic task would roll back.
    shop.evaluate("shop.returned", f"send(with_atomic={not database_is_away})")
    wait_until(lambda: len(shop.notes("run")) == len(RUNS))
    broker.kill()
    if database_is_away:
        wire.black_hole()
    shop.open("down")
    if database_is_away:
        wait_until(lambda: worker.output().count("attempt_not_settled") >= len(RUNS))
        wire.heal()
    else:
        wait_until(lambda: unreported() == len(RUNS))
    broker.delete_data()  # a flush after the start could remove a result that was just stored
    broker.start()
    wait_until(lambda: len(shop.notes("follow")) >= len(FOLLOW_UPS | PARTS) and not unreported())
    shop.wait_until_settled()

    assert sorted(shop.notes("run")) == sorted(shop.notes("on_success")) == [[n] for n in RUNS]
    assert sorted(shop.notes("follow")) == sorted(map(list, (FOLLOW_UPS | PARTS).items()))
    assert shop.notes("errback") == []
    assert {state for _, state in shop.stored_calls()} == {"done"}
    expected = {name: name for name in RUNS} | FOLLOW_UPS
    assert shop.evaluate("shop.returned", f"results({list(expected)})") == expected


@pytest.mark.release
def test_endless_retries_of_the_backend_leave_no_letter_at_the_time_limit(new_shop, locks):
    settings = {"DJANGO_SETTINGS_MODULE": "mysite.chord_settings", "TASKS": "shop.returned"}
    shop = new_shop("durable", RESULTS=locks.url, LONG_PAUSES="1", **settings)
    shop.worker("-c 1")
    shop.evaluate("shop.returned", "plain.apply_async(['plain'], task_id='plain').id")
    wait_until(lambda: shop.notes("run"))
    locks.kill()
    shop.open("down")
    shop.wait_until_settled()
    assert list(shop.stored_calls()) == [("shop.returned.plain", "done")]
    locks.start()
    wait_until(lambda: shop.evaluate("shop.returned", "results(['plain'])") == {"plain": "plain"})
    assert shop.notes("run") == shop.notes("on_success") == [["plain"]]
