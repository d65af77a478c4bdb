"""The list of leases shows which process holds each one."""

import pytest
from django.utils import timezone

from locks.leases.held_leases import held_leases
from locks.leases.process_identity import HOST
from operations.store.controls import workers
from tests.lab.accepting import accept
from tests.lab.processes import Stack
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow


def test_a_lease_shows_the_worker_that_holds_it(stack: Stack) -> None:
    """The node name, the pid of the child, and the operation with its claim as the owner."""
    stack.start(apis=0, dispatchers=0, sandbox=False)
    id = accept(on="r", script=["sleep:600"])
    (seen,) = wait_until(held_leases, timeout=15) or []
    assert seen.process == f"worker-1@{HOST}"
    assert seen.owner.startswith(f"{id}:")
    assert seen.pid in {child.pid for child in stack.workers[0].children()}
    assert f"worker-1@{HOST}" in stack.manage("leases")
    (listed,) = wait_until(lambda: [each for each in workers.running() if each.queues])
    assert (listed.name, "scripted.local" in listed.queues) == (seen.process, True)
    assert listed.seen_at <= timezone.now()
    stack.workers[0].terminate()
    assert workers.running() == []


def test_other_processes_are_named_by_their_role(stack: Stack) -> None:
    asked = "from locks.leases.process_identity import process_name as name; print('it is', name())"
    assert "it is manage" in stack.manage("shell", "--no-imports", "-c", asked)
