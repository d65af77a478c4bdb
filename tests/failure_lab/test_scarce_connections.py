"""The faults that threads meet when their connections are scarce. A short run may draw none."""

import pytest

from tests.failure_lab.clients import Habits
from tests.failure_lab.run import Plan, run

pytestmark = pytest.mark.slow

FAULTS = ("locks_around_queries", "leases_silent", "deploy_under_a_full_pool")


@pytest.mark.release
@pytest.mark.short_timeouts
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("own_kinds")
def test_every_invariant_holds_on_threads(stack, broker):
    faults = {"only": FAULTS, "first": FAULTS}
    plan = Plan(7, 0, habits=Habits(pause=4), threads=(8, 8), exporter=False, **faults)
    result = run(stack, broker, plan)
    assert not result.violations
    assert sorted(name for name, *_ in result.faults) == sorted(FAULTS)
