"""The failure lab for the project's own worker, on both brokers."""

import os
import random

import pytest

from tests.lab.brokers import rabbit_server
from tests.lab.suites import in_ci_on
from tests.lab.waiting import wait_until
from tests.own_worker.drill import new_drill

pytestmark = pytest.mark.slow

__all__ = ["new_drill", "rabbit_server"]

#: For the tests that wait for a claim to expire.
SHORT_CLAIMS = {"CLAIM_TTL": "6"}
TICKS = "record", "record_once", "record_in_order"


@in_ci_on("redis", "new_drill")
@pytest.mark.req("J3")
def test_killed_tasks_run_again_and_what_follows_them_runs_once(new_drill):
    drill = new_drill(**SHORT_CLAIMS)
    worker = drill.shop.worker("-c 2")
    drill.send("held_canvas('killed') + mixed('behind')")
    drill.wait_for_start("held-link", "held-part")

    for child in worker.children():
        drill.kill_child(child)
    # The new children take the prefetched calls, and then the held ones.
    wait_until(lambda: all(len(drill.starts()[name]) == 2 for name in ("held-link", "held-part")))
    drill.send("mixed('prefetched')")
    drill.kill_worker(worker)
    drill.shop.open("killed")
    drill.shop.worker("-c 2")

    drill.check()
    runs = {name: len(pids) for name, pids in drill.starts().items()}
    assert [runs[name] for name in ("held-link", "held-part")] == [3, 3]
    assert [runs[name] for name in ("next-link", "held-body")] == [1, 1]
    assert drill.chord_result("held") == ["held-part", "other-part"]


@in_ci_on("redis", "new_drill")
@pytest.mark.req("J3")
def test_a_wiped_broker_loses_nothing(new_drill):
    drill = new_drill()
    drill.send("held_canvas('wiped') + mixed('without-worker')")
    drill.wipe()
    drill.shop.worker("-c 2")
    drill.wait_for_start("held-link", "held-part")
    drill.send("mixed('with-worker')")
    drill.wipe()
    drill.shop.open("wiped")

    drill.check()
    assert drill.chord_result("with-worker") == [f"with-worker-part-{n}" for n in range(3)]


@pytest.mark.release
def test_plain_celery_loses_what_a_wiped_broker_had(new_drill):
    """The negative control."""
    drill = new_drill("absent")
    drill.send("single('before')")
    drill.wipe()
    drill.send("single('after')")
    drill.shop.worker("-c 1")
    wait_until(lambda: "after" not in drill.missing())
    assert drill.missing() == ["before"]


@in_ci_on("redis", "new_drill")
def test_a_database_restart_loses_and_repeats_nothing(new_drill, postgres):
    drill = new_drill()
    worker = drill.shop.worker("-c 3")
    drill.send("single('outlasts', gate='restarted') + held_canvas('down') + mixed('waiting')")
    drill.wait_for_start("outlasts", "held-link", "held-part")

    postgres.shut_down()
    drill.shop.open("down")
    wait_until(lambda: not {"held-link", "held-part"} & set(drill.missing()))
    assert drill.shop.evaluate("shop.outage_canvases", "is_refused('sent-meanwhile')")
    postgres.start()
    drill.shop.open("restarted")

    drill.check()
    assert worker.is_running
    assert drill.chord_result("held") == ["held-part", "other-part"]


@in_ci_on("redis", "new_drill")
@pytest.mark.req("J1")
def test_an_outage_loses_no_link_body_errback_or_tick(new_drill, postgres):
    """Each of them writes a row, and so would fail if it ran during the outage."""
    drill = new_drill(DJANGO_SETTINGS_MODULE="mysite.chord_settings", TASKS="shop.outage_canvases")
    shop = drill.shop
    shop.env["RESULTS"] = shop.env["REDIS_URL"]
    worker = shop.worker("-c 7")
    expected = shop.evaluate("shop.outage_canvases", "send()")
    wait_until(lambda: len(shop.notes("held")) == 7)

    postgres.shut_down()
    shop.open("down")
    beat = shop.project.start("-m celery -A mysite beat -l INFO", ready="beat: Starting")
    wait_until(lambda: {name for (name,) in shop.notes("tick")} == set(TICKS))
    beat.kill()
    wait_until(lambda: worker.output().count("attempt_not_settled") >= 6)
    wait_until(lambda: "Hard time limit" in worker.output())
    postgres.start()

    wait_until(lambda: len(shop.notes("recorded")) >= len(expected) + len(TICKS))
    shop.wait_until_settled()
    assert sorted(name for (name,) in shop.notes("recorded")) == sorted([*expected, *TICKS])
    assert {task for task, state in shop.stored_calls() if state != "done"} == {"hold"}


@in_ci_on("redis", "new_drill")
@pytest.mark.parametrize(
    ("seconds", "env"),
    [
        pytest.param(15, SHORT_CLAIMS, id="short"),
        pytest.param(120, {}, marks=pytest.mark.release, id="two-minutes"),
    ],
)
def test_a_task_that_holds_the_gil_and_one_prefetched_behind_it_run_once(new_drill, seconds, env):
    drill = new_drill(**env)
    busy = drill.shop.worker("-c 1")
    drill.send(f"single('holder', hold_gil={seconds}) + single('prefetched')")
    drill.wait_for_start("holder")
    wait_until(lambda: busy.output().count("] received") >= 2)
    # It would take whatever is wrongly thought lost.
    drill.shop.worker("-c 1", name="idle")

    drill.check(timeout=3 * seconds)


@pytest.mark.release
def test_random_faults_under_load(new_drill, postgres):
    seed = int(os.environ.get("CHAOS_SEED") or 7)
    chance = random.Random(seed)
    # A call that is lost again and again would rightly become a dead letter.
    drill = new_drill(CLAIM_TTL="15", MAX_LOSSES="20")
    workers = [drill.shop.worker("-c 2", name=name) for name in "ab"]

    def kill_worker():
        drill.kill_worker(worker := chance.choice(workers))
        worker.start()

    def kill_child():
        drill.kill_child(chance.choice(wait_until(chance.choice(workers).children)))

    def restart_database():
        postgres.restart()
        # The links of the outage are only in the broker, and so not safe from the other faults.
        drill.wait_for_ends()

    faults = [kill_worker, kill_child, drill.wipe, restart_database] * 3
    chance.shuffle(faults)
    for number, fault in enumerate(faults):
        drill.send(f"mixed('round-{number}', seconds=0.3)")
        drill.wait_for_start(f"round-{number}-{chance.choice(['plain-0', 'link-1', 'part-1'])}")
        fault()

    drill.check()
