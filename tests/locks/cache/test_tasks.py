"""The periodic audit."""

import pytest

from locks.cache.metrics import shared_totals
from tests.lab.processes import Stack
from tests.lab.scripted.caches import COUNTER
from tests.lab.scripted.models import Counter
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow


def test_the_dispatcher_finds_and_deletes_a_wrong_value(stack: Stack) -> None:
    """Within the interval of the audit."""
    stack.env["CACHE_AUDIT_INTERVAL"] = "1"
    stack.start(apis=0, workers=0, dispatchers=1, sandbox=False)
    Counter.objects.create(name="a", value=1)
    assert COUNTER.get(name="a") == 1
    Counter.objects.update(value=2)
    wait_until(lambda: COUNTER.get(name="a") == 2)
    wait_until(lambda: shared_totals()[COUNTER.name].get("mismatched") == 1)
