"""Callers, tasks and signal receivers see the same with and without ``make_durable``."""

import json
import os
import signal
from collections import Counter

import pytest

from tests.lab.waiting import wait_until

pytestmark = pytest.mark.release

#: By pool: what Celery supports on it, beyond calls, results and control.
POOLS = {
    "prefork": ["hard_limit", "soft_limit", "terminate"],
    "threads": [],
    "gevent": ["hard_limit", "terminate"],
}


def observe(shop, pool):
    worker = shop.worker(f"-P {pool} -c 2 -Q celery,reports --include shop.signals")
    parts = ", ".join(f"{name}={name}()" for name in ["calls", "results", "control", *POOLS[pool]])
    seen = shop.evaluate("shop.scenarios", f"dict({parts})")

    last = shop.evaluate("shop.tasks", "work.delay('last', gate='shutdown').id")
    wait_until(lambda: shop.notes("start")[-1][0] == "last")
    os.kill(worker.pid, signal.SIGTERM)
    wait_until(lambda: "Warm shutdown" in worker.output())
    shop.open("shutdown")
    wait_until(lambda: not worker.is_running)
    state = shop.evaluate("mysite", f"app.AsyncResult({last!r}).state")
    return seen | {"warm shutdown": [worker.returncode, state]}


@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent"])
def test_the_project_behaves_as_it_did(new_shop, pool):
    plain = new_shop("absent")
    expected = observe(plain, pool)
    assert expected["calls"]["replaced"] == ["SUCCESS", [3, 7]]
    assert expected["calls"]["expired in retries"] == ["REVOKED", "TaskRevokedError"]
    assert expected["calls"]["requeued"] == ["SUCCESS", True]
    assert expected["warm shutdown"] == [0, "SUCCESS"]

    durable = new_shop("durable")
    assert observe(durable, pool) == expected
    assert durable.counted_notes() - plain.counted_notes() == Counter()
    # Delayed calls wait in the database. No worker receives the two that end while they wait.
    never_received = json.dumps(["signal", "received", "shop.tasks.add", None, None, None])
    assert plain.counted_notes() - durable.counted_notes() <= Counter({never_received: 2})

    ran = {task for name, task, *_ in durable.notes("signal") if name == "prerun"}
    assert ran <= {task for task, _ in durable.stored_calls()}
    assert durable.open_calls() == []
