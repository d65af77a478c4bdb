"""A project's own Celery workers of the previous release run beside those of this one."""

import pytest

from tests.host.installation import WHEEL
from tests.own_worker.drill import Drill
from tests.own_worker.shop import Shop
from tests.upgrade.releases import PREVIOUS, check_out

pytestmark = [pytest.mark.full, pytest.mark.timeout(600)]


def test_each_release_runs_the_calls_of_the_other_once(
    lab, postgres, broker, locks, tmp_path, tmp_path_factory
):
    (packages := tmp_path / "previous").mkdir()
    for name in WHEEL:
        (packages / name).symlink_to(check_out(PREVIOUS, tmp_path_factory) / name)
    old = {"PYTHONPATH": str(packages)}
    with Shop(lab, tmp_path / "shop", postgres.create("celery_deploy"), SEKALI="durable") as shop:
        shop.callback(lambda: print(shop.logs()))  # noqa: T201  (shown if the test fails)
        drill = Drill(shop)

        def run_calls_of_both(stage):
            drill.send(f"mixed('{stage}-old', seconds=0.05)", **old)
            drill.send(f"mixed('{stage}-new', seconds=0.05)")
            drill.wait_for_ends()

        shop.python("manage.py", "migrate", **old)
        old_worker = shop.worker("-c 3", name="old", **old)
        drill.send("held_canvas('migrated')", **old)
        drill.wait_for_start("held-link", "held-part")
        shop.python("manage.py", "migrate")
        shop.open("migrated")
        run_calls_of_both("old-worker")

        new_worker = shop.worker("-c 2", name="new")
        run_calls_of_both("both")
        assert old_worker.terminate(timeout=100) == 0
        run_calls_of_both("new-worker")
        drill.check()

        # A rollback of the code, which keeps the new schema.
        assert new_worker.terminate(timeout=100) == 0
        drill.send("mixed('left-behind')")
        shop.worker("-c 2", name="back", **old)
        drill.check()
