"""The rows about leases in the table of features, and ways to watch a job's leases."""

import pytest

from locks.leases.held_leases import held_leases
from operations.running.attempts import fence

HELD = "A call waits while its `@leased` is held"
RESOURCE = "`resource` and `concurrency`"
SKIP = '`if_held="skip"`'
COVERS = "`@leased` covers the attempt's transaction"
WAITS = "A call waits for the lease of its own lost attempt"


def held():
    return sorted(lease.key for lease in held_leases())


@pytest.fixture
def before_commit(monkeypatch):
    """Functions to call between the last statement of a job's transaction and its COMMIT."""
    functions = []
    write_last = fence.FencedClaim._fence

    def write_and_call(*args):
        write_last(*args)
        for function in functions:
            function()

    monkeypatch.setattr(fence.FencedClaim, "_fence", write_and_call)
    return functions
