"""The clocks of hosts differ by minutes. All times that matter are those of the servers."""

from datetime import timedelta

import pytest
from django.utils import timezone

from operations.models import Operation
from operations.store.controls import workers
from tests.lab.processes import Stack
from tests.lab.shifted_clock import ShiftedClock
from tests.lab.waiting import wait_until
from tests.operations.api.client import new_client

pytestmark = pytest.mark.release


def test_operations_end_in_time_on_hosts_with_wrong_clocks(stack: Stack) -> None:
    """Ten minutes ahead and ten minutes behind, also for a retry after a delay."""
    ahead = ShiftedClock(stack.directory / "ahead")
    behind = ShiftedClock(stack.directory / "behind")
    ahead.shift(600)
    behind.shift(-600)
    stack.add_api(env=behind.env, wait=False)
    stack.add_worker(env=ahead.env, wait=False)
    stack.add_worker(env=behind.env, wait=False)
    stack.add_dispatcher(env=ahead.env, wait=False)
    stack.start(workers=2, sandbox=False)
    for process in (*stack.apis, *stack.workers):
        process.wait_ready()
    with new_client(stack.api_url) as api:
        accepted = [api.post(body={"script": ["dependency", "ok"]}) for _ in range(10)]
    assert {answer.headers["Retry-After"] for answer in accepted} == {"1"}
    wait_until(lambda: Operation.objects.filter(state="done").count() == len(accepted), timeout=10)
    started = Operation.objects.values_list("started_at", flat=True)
    assert all(at and abs(timezone.now() - at) < timedelta(minutes=1) for at in started)
    wait_until(lambda: sum(bool(each.queues) for each in workers.running()) == 2)
