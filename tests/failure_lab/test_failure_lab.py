"""Everything goes wrong at once, and every effect still happens once."""

import os

import pytest

from deploy.local import TREE
from tests.failure_lab import report
from tests.failure_lab.clients import Habits
from tests.failure_lab.mixed.kinds import DEBOUNCED, LONG, SCARCE, SCHEDULED
from tests.failure_lab.run import Plan, run
from tests.failure_lab.seed import IS_CHAOS, SEED
from tests.lab.brokers import Platform

pytestmark = [pytest.mark.release, pytest.mark.usefixtures("own_kinds")]

SECONDS = float(os.environ.get("CHAOS_SECONDS", "20"))

#: Each acts every two seconds on average.
CLIENTS = 200 if IS_CHAOS else 20
FIRST = (
    *("leases_wiped", "cache_wiped", "dispatching_process_killed", "workers_reconnect_one_by_one"),
    *("threads_stuck", "pool_exhausted", "job_always_crashes"),
)


@pytest.mark.new_database
@pytest.mark.short_timeouts
@pytest.mark.timeout(2 * SECONDS + 900)  # the backlog can take as long as the faults
def test_every_invariant_holds(platform: Platform) -> None:
    """On each broker, with one worker of each type. ``make chaos`` runs it longer."""
    print(f"CHAOS_SEED={SEED}")  # noqa: T201  (shown when the test fails)
    # The first worker has the bad network.
    threads = (8, 0) if (SEED + platform.is_redis) % 2 else (0, 8)
    first = (*FIRST, "broker_wiped") if platform.is_redis else FIRST  # RabbitMQ must restart for it
    habits = Habits(pause=4)
    seeks_leaks = IS_CHAOS or platform.is_redis
    plan = Plan(
        SEED,
        SECONDS,
        clients=CLIENTS,
        habits=habits,
        threads=threads,
        mixed=True,
        first=first,
        sampled_every=2 if seeks_leaks else 3600,
        exporter=seeks_leaks,
    )
    result = run(platform.stack, platform.server, plan)
    page = report.write(result, TREE / ".local" / "failure-lab" / result.broker)
    assert not result.violations, f"see {page}"
    assert result.faults
    assert result.operations["done"] > len(result.faults)
    assert {f"{kind} done" for kind in (LONG, DEBOUNCED, SCHEDULED)} <= result.kinds.keys()
    assert f"{SCARCE} cancelled" in result.kinds
