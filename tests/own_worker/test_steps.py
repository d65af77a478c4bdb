"""Steps, leases and invalidation in the project's worker, with kills, revocations and outages."""

import pytest

from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow


def test_a_killed_task_resumes_after_its_lease_and_a_stopped_one_invalidates(new_shop):
    shop = new_shop("durable")
    shop.worker("-c 1 --include shop.steps")

    assert shop.evaluate("shop.steps", "killed_and_stopped()") == ["SUCCESS", "REVOKED", "REVOKED"]
    assert shop.notes("step") == [["first"], ["second"], ["second"]]


def test_ticks_of_an_outage_run_with_their_options_afterwards(new_shop, postgres):
    shop = new_shop("durable")
    shop.worker("-c 1 --include shop.steps")
    postgres.kill()
    shop.evaluate("shop.steps", "run_nightly_ticks()")
    postgres.start()

    done = {(f"shop.steps.import_{how}", "done"): 1 for how in ("in_steps", "atomically")}
    wait_until(lambda: shop.stored_calls() == done)
    assert sorted(shop.notes("imported")) == [["atomically"], ["in a step"]]
