"""A project's Celery tasks across an upgrade from the previous release."""

import os
import signal

import pytest

from tests.host.installation import commands
from tests.lab.waiting import wait_until
from tests.own_worker.drill import Drill
from tests.own_worker.shop import OwnWorkerShop
from tests.upgrade.releases import previous_release

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def test_each_call_of_an_old_or_a_new_web_process_runs_once(
    lab, postgres, broker, locks, tmp_path, tmp_path_factory
):
    old = previous_release(tmp_path, tmp_path_factory)
    with OwnWorkerShop(
        lab, tmp_path / "shop", postgres.create("celery_deploy"), SEKALI="durable"
    ) as shop:
        shop.callback(lambda: print(shop.logs()))  # noqa: T201  (shown if the test fails)
        drill = Drill(shop)

        def send(stage, **release):
            """Send new calls, and repeat each call with a key that has been sent so far."""
            drill.expected.add(f"key-{stage}")
            keys = [name for name in sorted(drill.expected) if name.startswith("key-")]
            keyed = f"[work.apply_async([key], key=key) for key in {keys}]"
            drill.send(f"{keyed} and mixed('{stage}', seconds=0.05)", **release)

        shop.python("manage.py", "migrate", **old)
        old_worker = shop.worker("-c 3", name="old", **old)
        drill.send("held_canvas('stopping')", **old)
        drill.wait_for_start("held-link", "held-part")
        send("before", **old)
        os.kill(old_worker.pid, signal.SIGTERM)
        shop.open("stopping")
        wait_until(lambda: not old_worker.is_running)
        send("stopped", **old)

        shop.python("manage.py", "migrate")
        send("migrated", **old)
        shop.worker("-c 2", name="new")
        send("new-web")
        send("old-web", **old)
        drill.check()


LEFT_BEHIND = """
from pathlib import Path
from celery import chord

@shared_task
def fails_until_fixed(number):
    assert Path("fixed.open").exists()
    return number

def leave_calls():
    work.apply_async(["keyed"], key="order-7")
    chord([fails_until_fixed.s(1), echo.s(2)], total.s().set(task_id="repaired")).delay()
    delayed, revoked = (work.apply_async([name], countdown=3600) for name in ("delayed", "revoked"))
    return delayed.id, revoked.id
"""
REPLAY = "sekali dead-letters replay --all --by=operator --reason=fixed"


@pytest.mark.release
def test_what_the_previous_release_left_behind_can_be_acted_on(
    lab, postgres, broker, locks, tmp_path, tmp_path_factory
):
    """A key, a chord with a dead part, and two delayed calls."""
    old = previous_release(tmp_path, tmp_path_factory)
    database = postgres.create("celery_left_behind")
    with OwnWorkerShop(
        lab, tmp_path / "shop", database, SEKALI="durable", SEKALI_UNDO_TIME="0.1"
    ) as shop:
        shop.callback(lambda: print(shop.logs()))  # noqa: T201  (shown if the test fails)
        shop.project.append("shop/tasks.py", LEFT_BEHIND)
        shop.python("manage.py", "migrate", **old)
        old_worker = shop.worker("-c 1", name="old", **old)
        delayed, revoked = shop.evaluate("shop.tasks", "leave_calls()", **old)
        left = {("work", "done"): 1, ("work", "pending"): 2}
        left |= {("echo", "done"): 1, ("fails_until_fixed", "dead"): 1}
        left = {(f"shop.tasks.{name}", state): count for (name, state), count in left.items()}
        wait_until(lambda: shop.stored_calls() == left)
        assert old_worker.terminate(timeout=100) == 0

        shop.python("manage.py", "migrate")
        assert shop.stored_calls() == left
        shop.open("fixed")
        shop.worker("-c 1", name="new")
        shop.project.shell(
            "from django.contrib.auth.models import User\n"
            "from shop.tasks import work\n"
            "User.objects.create_superuser('operator')\n"
            "work.apply_async(['keyed'], key='order-7')\n"
            f"work.AsyncResult({revoked!r}).revoke()\n"
            + commands(REPLAY, f"sekali calls run-now {delayed} --by=operator --reason=now")
        )
        wait_until(lambda: shop.stored_calls()["shop.tasks.total", "done"])
        shop.wait_until_settled()
        assert shop.evaluate("mysite", "app.AsyncResult('repaired').get()") == 3
        assert [name for name, _ in shop.notes("start")] == ["keyed", "delayed"]
        assert shop.stored_calls()["shop.tasks.work", "cancelled"] == 1
