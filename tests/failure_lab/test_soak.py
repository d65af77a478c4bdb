"""Nothing grows while the platform works for long on bad days."""

import os
import random

import pytest

from deploy.local import TREE
from tests.failure_lab import report
from tests.failure_lab.clients import Habits
from tests.failure_lab.run import Plan, run
from tests.lab.processes import Stack

pytestmark = pytest.mark.release

OPERATIONS = int(os.environ.get("SOAK_OPERATIONS", "1000"))
#: Only `make soak` has a machine to itself.
IS_SOAK = "SOAK_OPERATIONS" in os.environ
LIMIT = float(os.environ.get("SOAK_SECONDS", "120"))
THREADS = int(os.environ.get("SOAK_THREADS") or 0)
SEED = int(os.environ.get("CHAOS_SEED", "7") or random.randrange(1_000_000))


@pytest.mark.short_timeouts
@pytest.mark.timeout(LIMIT + 900)
def test_nothing_grows(stack: Stack) -> None:
    print(f"CHAOS_SEED={SEED}")  # noqa: T201  (shown when the test fails)
    plan = Plan(
        SEED,
        seconds=20 if IS_SOAK else 5,
        operations=OPERATIONS,
        limit=LIMIT,
        habits=Habits(pause=2),
        children=8 if IS_SOAK else 3,
        threads=(THREADS, THREADS),
        calm=7 if IS_SOAK else 1,
        spared=1,
        sampled_every=10,
    )
    result = run(stack, stack.lab.broker, plan)
    page = report.write(result, TREE / ".local" / "failure-lab" / "soak")
    assert not result.violations, f"see {page}"
