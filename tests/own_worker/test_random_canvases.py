"""Random canvases give each task the same arguments as on plain Celery, also after kills."""

import json
from collections import Counter

import psycopg
import pytest

from tests.lab.waiting import wait_until

pytestmark = pytest.mark.release

MODULE = "shop.random_canvases"
#: In one statement, since a call may end a chord, and a chord may make a call.
_WORK_LEFT = """
SELECT FROM operations_operation
WHERE state IN ('pending', 'running') AND starts_with(kind, 'celery:')
UNION ALL
SELECT FROM operations_chord
WHERE state IN ('sending', 'failing') OR state = 'counting' AND ended >= size + added
"""


def runs(shop, run):
    return Counter(json.dumps(each) for each in shop.notes(run))


def errbacks_of_bodies(shop, run):
    """The errbacks that have run for the first task of a failed chord's body.

    Plain Celery drops those if the body is a chain. Such a task never starts, and its
    errback has the next number.
    """
    names = {name for name, _ in shop.notes(run)}
    return Counter(
        {
            json.dumps([name, given])
            for name, given in shop.notes(run)
            for seed, number in [name.split(".")]
            if given == "link_error" and number != "end"
            if f"{seed}.{int(number) - 1}" not in names
        }
    )


def is_idle(shop):
    with psycopg.connect(shop.database) as session:
        return not session.execute(_WORK_LEFT).rowcount


@pytest.mark.parametrize(
    "seeds", [range(24), *(range(n, n + 60) for n in (100, 200, 300))], ids=str
)
def test_random_canvases_run_as_on_plain_celery(new_shop, locks, seeds):
    env = {"DJANGO_SETTINGS_MODULE": "mysite.chord_settings", "RESULTS": locks.url, "TASKS": MODULE}
    plain = new_shop("absent", **env)
    worker = plain.worker("-c 3")
    refused = plain.evaluate(MODULE, f"send('calm', {seeds})")
    # A task sends what follows it before it ends. The earlier count must be the smaller one.
    wait_until(lambda: len(plain.notes("ended")) == len(plain.notes("sent")))
    worker.kill()
    expected = runs(plain, "calm")
    assert len(expected) > 5 * len(seeds)

    shop = new_shop("durable", EARLY_RESEND="1", **env)
    shop.worker("-c 3")
    for run in ("calm", "killed"):
        assert shop.evaluate(MODULE, f"send({run!r}, {seeds})") == refused
        wait_until(lambda: is_idle(shop), every=0.3)
        repeated = {name for name, moment in shop.notes("death") if moment == "after"}
        again = Counter(each for each in expected if json.loads(each)[0] in repeated)
        actual = runs(shop, run) - (errbacks_of_bodies(shop, run) - expected)
        assert (actual - expected - again, expected + again - actual) == ({}, {}), run
    assert {moment for _, moment in shop.notes("death")} == {"before", "after"}
