"""Everything goes wrong at once, and every effect still happens once."""

import os
import random

import pytest

from deploy.local import TREE
from tests.failure_lab import report
from tests.failure_lab.clients import Habits
from tests.failure_lab.run import Plan, run
from tests.operations.broker.conftest import Platform

SECONDS = float(os.environ.get("CHAOS_SECONDS", "20"))
#: The same faults in each run of the suite; `make chaos` without a seed takes another one.
SEED = int(os.environ.get("CHAOS_SEED", "7") or random.randrange(1_000_000))

#: Each acts every two seconds on average. Only `make chaos` has a machine to itself.
CLIENTS = 200 if "CHAOS_SECONDS" in os.environ else 50
WIPES = ("leases_wiped", "cache_wiped", "broker_wiped")


@pytest.mark.full
@pytest.mark.short_timeouts
@pytest.mark.timeout(SECONDS + 900)
def test_every_invariant_holds(platform: Platform) -> None:
    """On each broker. ``make chaos`` runs it longer."""
    print(f"CHAOS_SEED={SEED}")  # noqa: T201  (shown when the test fails)
    habits = Habits(pause=4)
    plan = Plan(
        SEED, SECONDS, clients=CLIENTS, habits=habits, children=3, mixed=True, first=WIPES
    )
    result = run(platform.stack, platform.server, plan)
    page = report.write(result, TREE / ".local" / "failure-lab" / result.broker)
    assert not result.violations, f"see {page}"
    assert result.faults
    assert result.operations["done"] > len(result.faults)
    assert {"mixed.scarce cancelled", "mixed.long done"} <= result.kinds.keys()
