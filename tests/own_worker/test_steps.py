"""Steps, leases and invalidation when a child of the project's worker is killed or revoked."""

import pytest


@pytest.mark.full
def test_a_killed_task_resumes_after_its_lease_and_a_stopped_one_invalidates(new_shop):
    shop = new_shop("durable")
    shop.worker("-c 1 --include shop.steps")

    assert shop.evaluate("shop.steps", "killed_and_stopped()") == ["SUCCESS", "REVOKED", "REVOKED"]
    assert shop.notes("step") == [["first"], ["second"], ["second"]]
