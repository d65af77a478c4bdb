"""One seeded workload runs on plain Celery and with ``make_durable()``, and must look the same.

Only the durable side suffers outages. No order depends on the machine's speed: the backlog is
complete before its worker starts, and later calls have the lowest priority.
"""

import json
import os
import random
import time
from contextlib import contextmanager, nullcontext
from urllib.parse import urlsplit

import psycopg
import pytest
from redis import Redis

from tests.differential.deployments import SERVICE, read
from tests.lab.closed_port import CLOSED_PORT
from tests.lab.proxy import Proxy
from tests.lab.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("is_durable", [True])]

SEED = int(os.environ.get("CHAOS_SEED") or 1)
#: Each call starts within so many places of its place on plain Celery.
PLACES = 3
#: By sort of call: what its task does, its options, and the state or error that it ends with.
SORTS = {
    "plain": ("return", {}, "SUCCESS"),
    "failing": ("raise", {}, "KeyError"),
    "limited": ("return", {"soft_time_limit": 15, "time_limit": 20}, "SUCCESS"),
    "expiring": ("return", {"expires": 3600}, "SUCCESS"),
    "expired": ("return", {"expires": 0.001}, "REVOKED"),
    "delayed": ("return", {"countdown": 1}, "SUCCESS"),
    "soft": ("hang", {"soft_time_limit": 2}, "SoftTimeLimitExceeded"),
    "hard": ("hang", {"time_limit": 2}, "TimeLimitExceeded"),
    "gate": ("wait", {}, "SUCCESS"),
}
USUAL = ["plain", "limited"] * 10 + ["failing", "expiring", "expired"] * 3


def plan(chance, sorts, priorities, prefix):
    """Shuffle calls of these sorts into small groups, some of which are transactions."""
    sorts, groups = chance.sample(sorts, len(sorts)), []
    while sorts:
        taken = [sorts.pop() for _ in range(min(chance.randint(1, 3), len(sorts)))]
        ends = [None, "commit", *["rollback"] * set(USUAL).issuperset(taken)]
        end = chance.choice(ends)
        calls = [
            {
                "name": f"{sort}-{prefix}{len(groups)}-{place}",
                "action": SORTS[sort][0],
                "options": SORTS[sort][1] | {"priority": chance.choice(priorities)},
                # Only plain Celery sends the ``delay()`` of a transaction that rolls back.
                "on_commit": end == "rollback" or chance.random() < 0.5,
                "ending": "PENDING" if end == "rollback" else SORTS[sort][2],
            }
            for place, sort in enumerate(taken)
        ]
        groups.append({"transaction": end, "calls": calls})
    return groups


@contextmanager
def refused(shop):
    shop.proxy.lead_to(f"postgresql://127.0.0.1:{CLOSED_PORT}")
    shop.proxy.reset_all()
    yield
    shop.proxy.lead_to(shop.database)


@contextmanager
def hanging(shop):
    shop.proxy.black_hole()
    yield
    shop.proxy.heal()


@contextmanager
def locked(shop):
    with psycopg.connect(shop.database) as session:
        session.execute("LOCK TABLE operations_operation")
        yield


@contextmanager
def failing_claim(worker, shop, expected):
    """End the block only when the worker has failed to claim one more call, if any is left."""
    before = worker.output().count("attempt_interrupted")
    left = {name for name, end in expected.items() if end == "SUCCESS"} - set(starts_of(shop))
    yield
    wait_until(lambda: not left or worker.output().count("attempt_interrupted") > before)


def send(shop, groups):
    shop.call(f"from {SERVICE}.workload import send", f"send({groups})")


def starts_of(shop):
    return [name for side, name in read(shop.path.parent / "runs") if side == shop.path.name]


def endings_of(shop, names, results):
    """The state of each call in the result backend, or the type of its error."""
    endings = {}
    for name in names:
        stored = json.loads(results.get(f"celery-task-meta-{shop.path.name}-{name}") or "{}")
        state = stored.get("status", "PENDING")
        endings[name] = stored["result"]["exc_type"] if state == "FAILURE" else state
    return endings


@pytest.fixture
def compare(request, new_service, locks):
    """Runs both sides, checks their endings, and returns the calls that start out of place."""

    def run(server, seed, *, until_a_claim_fails=False, **env):
        chance, url = random.Random(seed), request.getfixturevalue(server).url
        priorities = [0, 3, 6] if server == "broker" else [6, 3, 0]  # from the most urgent
        outages = chance.sample([refused, hanging, locked], 3)
        backlog = plan(chance, [*USUAL * 2, "soft", "hard", *["gate"] * 3], priorities, "a")
        later = plan(chance, [*USUAL, "delayed", "delayed"], priorities[-1:], "b")
        expected = {c["name"]: c["ending"] for group in backlog + later for c in group["calls"]}
        settings = {"result_backend": locks.url, "task_queue_max_priority": 9}
        settings["imports"] = [f"{SERVICE}.workload"]
        plain = new_service("plain", url, durable=False, task_default_queue="other", **settings)
        shop = new_service("durable", url, **settings)
        with Proxy(shop.database) as shop.proxy, Redis.from_url(locks.url) as results:
            shop.env |= {"PGPORT": str(port := urlsplit(shop.proxy.url).port), **env}
            shop.allow(port)
            for side in (plain, shop):
                send(side, backlog)
                worker = side.worker("-c 1")
                send(side, later)
            for number, outage in enumerate(outages):
                gates = wait_until(lambda: gates_of(shop)[number:])  # noqa: B023
                until = failing_claim(worker, shop, expected)
                with outage(shop), until if until_a_claim_fails else nullcontext():
                    (shop.path.parent / gates[0]).touch()
                    time.sleep(chance.uniform(1, 3))
            # RabbitMQ itself drops an expired message of plain Celery, so no worker reports it.
            dropped = {"REVOKED": "PENDING"} if server == "rabbit" else {}
            as_plain = {name: dropped.get(end, end) for name, end in expected.items()}
            wait_until(lambda: endings_of(plain, expected, results) == as_plain, every=0.2)
            wait_until(lambda: endings_of(shop, expected, results) == expected, every=0.2)
            assert len(shop.endings()) == sum(end != "PENDING" for end in expected.values())
        return out_of_place(starts_of(plain), starts_of(shop))

    return run


def gates_of(shop):
    return [name for name in starts_of(shop) if name.startswith("gate")]


def out_of_place(plain, durable):
    assert len(set(durable)) == len(durable), "A call has run twice."
    # A countdown joins the end of its queue. On a busy machine, a limit may end before a start.
    plain, durable = (
        [name for name in starts if not name.startswith(("delayed", "soft", "hard"))]
        for starts in (plain, durable)
    )
    assert sorted(plain) == sorted(durable)
    moves = {name: durable.index(name) - place for place, name in enumerate(plain)}
    return {name: move for name, move in moves.items() if abs(move) > PLACES}


@pytest.mark.parametrize("server", ["broker", pytest.param("rabbit", marks=pytest.mark.release)])
@pytest.mark.parametrize(
    "seed", [SEED, *(pytest.param(SEED + more, marks=pytest.mark.release) for more in (1, 2, 3))]
)
def test_each_call_ends_the_same_way_and_starts_near_its_place(compare, server, seed):
    assert compare(server, seed) == {}


@pytest.mark.release
def test_a_worker_that_does_not_wait_for_the_database_changes_the_order(compare):
    """The negative control. On a busy machine, a short outage may end before the next claim."""
    assert compare("broker", SEED, until_a_claim_fails=True, PATIENCE="0")
