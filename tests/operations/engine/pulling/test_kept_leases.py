"""Transactions keep their leases on a worker whose threads share a few connections."""

import pytest

from locks.leases.held_leases import held_leases
from operations.models import Attempt
from tests.lab.scripted.models import Counter
from tests.operations.engine.pulling.threaded.helpers import ended, jobs, start

pytestmark = pytest.mark.slow


def test_no_update_is_lost_and_no_lease_is_left(stack):
    Counter.objects.create(name="a")
    calls = jobs("keeping", 6, name="a") | jobs("leased", 6, name="a")
    start(stack, "--threads", "8", "--connections", "3")
    attempts = Attempt.objects.filter(operation__in=ended(calls))
    assert set(attempts.values_list("outcome", "message")) == {("done", "")}
    assert (Counter.objects.get().value, held_leases()) == (6 * 2 + 6, [])
