"""Chords in the failure lab, on both brokers and both result backends."""

import psycopg
import pytest

from tests.lab.brokers import rabbit_server
from tests.lab.proxy import Proxy
from tests.lab.waiting import wait_until
from tests.own_worker.drill import new_drill

pytestmark = pytest.mark.slow

__all__ = ["new_drill", "rabbit_server"]

_WIPE_RESULTS = "TRUNCATE django_celery_results_taskresult, django_celery_results_chordcounter"
_REPLAY = "manage.py sekali dead-letters replay --task celery:shop.chords.part --reason fixed"


@pytest.mark.parametrize(
    ("new_drill", "backend"),
    [
        ("redis", "redis"),
        pytest.param("rabbitmq", "django-db", marks=pytest.mark.release),
        pytest.param("redis", "django-db", marks=pytest.mark.release),
        pytest.param("rabbitmq", "redis", marks=pytest.mark.release),
    ],
    indirect=["new_drill"],
)
def test_each_body_runs_once_after_kills_replays_and_a_wipe(new_drill, backend, broker):
    results = broker.url if backend == "redis" else backend
    drill = new_drill(DJANGO_SETTINGS_MODULE="mysite.chord_settings", RESULTS=results)
    shop = drill.shop
    if backend == "django-db":
        shop.python("manage.py", "migrate", "django_celery_results")
    shop.worker("-c 3")

    def wait_for_bodies(fault):
        names = {name for name in expected if name.startswith(fault)}
        wait_until(lambda: names <= dict(shop.notes("body")).keys(), message=f"{fault}: no body")
        shop.wait_until_settled()

    expected = shop.evaluate("shop.chords", "send('dies', 'broken')")
    wait_for_bodies("dies")
    wait_until(lambda: {"broken-flat", "broken-chains"} <= {n for (n,) in shop.notes("errback")})
    errbacks = shop.notes("errback")

    expected |= shop.evaluate("shop.chords", "send('held', shapes=['flat', 'nested'])")
    wait_until(lambda: len(shop.notes("held")) == 2)
    broker.flush()
    drill.wipe()
    if backend == "django-db":
        with psycopg.connect(shop.database) as session:
            session.execute(_WIPE_RESULTS)
    shop.open("wiped")
    wait_for_bodies("held")

    shop.open("fixed")
    shop.python(*_REPLAY.split())
    wait_for_bodies("broken")

    assert sorted(shop.notes("body")) == sorted(map(list, expected.items()))
    assert sorted(shop.notes("errback")) == sorted(errbacks) == [["broken-chains"], ["broken-flat"]]
    assert {state for _, state in shop.stored_calls()} == {"done"}
    kept = {name: value for name, value in expected.items() if not name.startswith("dies")}
    assert shop.evaluate("shop.chords", f"results({list(kept)})") == kept


@pytest.mark.release
def test_parts_that_succeed_during_a_pause_of_the_database_are_counted(new_shop, broker):
    """Celery finishes both chords meanwhile, and the dispatcher must not do so again."""
    settings = {"DJANGO_SETTINGS_MODULE": "mysite.chord_settings", "RESULTS": broker.url}
    shop = new_shop("durable", EARLY_RESEND="1", **settings)

    def chord_states():
        with psycopg.connect(shop.database) as session:
            return sorted(session.execute("SELECT state FROM operations_chord"))

    with Proxy(shop.database) as wire:
        worker = shop.worker("-c 3", PGPORT=str(wire.port))
        shop.evaluate("shop.chords", "send_beside_held('sound', 'broken')")
        wait_until(lambda: len(shop.notes("held")) == 2)
        wait_until(lambda: {"done", "dead"} <= {state for _, state in shop.stored_calls()})
        wire.black_hole()
        shop.open("wiped")
        wait_until(lambda: worker.output().count("attempt_not_settled") >= 2)
        wire.heal()
        wait_until(lambda: chord_states() == [("failed",), ("sent",)])
        shop.open("fixed")
        shop.python(*_REPLAY.split())
        wait_until(lambda: chord_states() == [("sent",)] * 2 and len(shop.notes("body")) >= 2)
        shop.wait_until_settled()
        worker.kill()
    assert sorted(shop.notes("body")) == [[name, [name, "held"]] for name in ("broken", "sound")]
    assert shop.notes("errback") == [["broken"]]
