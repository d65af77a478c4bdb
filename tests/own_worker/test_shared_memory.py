"""A prefork worker freezes its objects once, after it has imported what its children need."""

import pytest

pytestmark = pytest.mark.usefixtures("cold_starts")

TASK = """
import gc, os, sys
from locks import Lease
from locks.cache import cached
from mysite.celery import app

freezes, inherited, real_freeze = [], set(), gc.freeze
gc.freeze = lambda: (freezes.append(1), real_freeze())
os.register_at_fork(before=lambda: inherited.update(list(sys.modules)))

@cached(ttl=60)
def price(sku):
    return 5

@app.task
def memory():
    with Lease("memory", ttl=30):
        price("pen")
    return {
        "pid": os.getpid(),
        "freezes": len(freezes),
        "is_frozen": not any(each is app for each in gc.get_objects()),
        "imported": sorted(sys.modules.keys() - inherited),
    }
"""


def reports(shop, options, count):
    shop.project.append("shop/tasks.py", TASK)
    shop.worker(options)
    return shop.evaluate("shop.tasks", f"[memory.delay().get(120) for _ in range({count})]")


@pytest.mark.slow
def test_each_child_inherits_sekali_frozen_from_one_freeze(new_shop):
    found = reports(new_shop("durable"), "-c 1 --max-tasks-per-child 2", 4)
    assert len({each["pid"] for each in found}) == 2
    for each in found:
        assert (each["freezes"], each["is_frozen"]) == (1, True)
        ours = ("operations", "locks", "sekali")
        imported = {name for name in each["imported"] if name.startswith(ours)}
        # This module gets a tracer, and projects set OpenTelemetry up in each child.
        assert imported <= {"operations.observability.open_telemetry"}


@pytest.mark.release
@pytest.mark.parametrize(("stage", "pool"), [("installed", "prefork"), ("durable", "threads")])
def test_no_other_worker_freezes(new_shop, stage, pool):
    (found,) = reports(new_shop(stage), f"-c 1 -P {pool}", 1)
    assert (found["freezes"], found["is_frozen"]) == (0, False)
