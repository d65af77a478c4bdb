"""An operation that does not expect a lease's error retries it as often as a bug."""

import pytest

from locks import LeaseHeld
from operations import DependencyError, operation
from operations.models import Operation
from operations.testing import drain

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("outages", [0, 3])
def test_other_failures_use_up_none_of_those_retries(own_kinds, database, broker, outages):
    @operation("t.held", retry_backoff=[1] * 10)
    def held(claim):
        if claim.attempt <= outages:
            raise DependencyError("supplier")
        raise LeaseHeld("stock")

    held.enqueue()
    drain(skip_waits=True, raise_errors=False)
    row = Operation.objects.get()
    assert (row.state, row.history.filter(category="lock").count()) == ("dead", 3)
