"""What Sekali reports after a fault is what has happened, and the runbook repeats no work."""

import random
import time
from copy import deepcopy
from dataclasses import replace
from functools import partial

import pytest

from operations.models import DeadLetter
from sekali.conf import conf
from tests.failure_lab.seed import SEED
from tests.failure_lab.truth import comparison
from tests.failure_lab.truth.comparison import false_reports, gather
from tests.failure_lab.truth.drill import Drill
from tests.failure_lab.truth.runbook_operator import Operator
from tests.host.installation import WHEEL
from tests.lab.waiting import wait_until
from tests.upgrade.releases import check_out

pytestmark = [pytest.mark.release, pytest.mark.new_database, pytest.mark.timeout(900)]

POOLS = ("prefork", "threads")
#: The last release that erased interrupted runs, and failed a function that had returned.
WITH_FALSE_REPORTS = "f2ec4162"


@pytest.fixture
def drill(request, lab, database, broker, tmp_path):
    with Drill(lab, tmp_path, database, getattr(request, "param", "prefork")) as drill:
        yield drill


def cold_shutdown(drill):
    drill.shut_down_cold()
    drill.release()
    drill.start_worker()


def jobs_outlast_a_cold_shutdown(drill):
    """Celery waits for threads, whose calls no other worker may take meanwhile."""
    drill.signal_cold_shutdown()
    old = drill.worker
    drill.start_worker()
    time.sleep(conf.SEKALI_CLAIM_TTL + 10)  # claims that nobody renews are rescued by then
    drill.release()
    wait_until(lambda: not old.is_running)


def jobs_end_while_redis_is_away(drill, *, keeps_data):
    drill.stop_redis(keeps_data=keeps_data)
    drill.release()
    drill.wait_for_endings()
    drill.redis.start()


def jobs_end_after_redis_is_back(drill, *, keeps_data):
    drill.stop_redis(keeps_data=keeps_data)
    drill.redis.start()
    drill.release()


def cold_shutdown_while_redis_is_away(drill):
    drill.stop_redis(keeps_data=True)
    drill.shut_down_cold()
    drill.release()
    drill.redis.start()
    drill.start_worker()


SHUTDOWNS = {fault.__name__: fault for fault in (cold_shutdown, cold_shutdown_while_redis_is_away)}
REDIS_FAULTS = {
    f"{fault.__name__}-{'with' if keeps_data else 'without'}_data": partial(
        fault, keeps_data=keeps_data
    )
    for fault in (jobs_end_while_redis_is_away, jobs_end_after_redis_is_back)
    for keeps_data in (True, False)
}


def suffer(drill, fault):
    """Let a fault meet a round of running jobs, and return the evidence once all is calm."""
    drill.start_worker()
    drill.hold_a_round()
    fault(drill)
    drill.settle()
    return gather(drill)


def expect_a_full_recovery(drill):
    """After the operator's work, each job has finished, and the reports are still true."""
    Operator(drill).follow_the_page_on_outages()
    wait_until(lambda: not drill.unstarted_jobs())
    drill.settle()
    evidence = gather(drill)
    assert not false_reports(evidence)
    assert {run.job for run in evidence.runs if evidence.has_finished(run)} == set(drill.jobs)
    assert not DeadLetter.objects.filter(state="open").exists()
    assert not drill.missing_results()


def test_the_reports_are_true_after_a_cold_shutdown_and_each_check_finds_a_false_one(drill):
    evidence = suffer(drill, cold_shutdown)
    assert not false_reports(evidence)

    def found_after(falsify, job):
        false = deepcopy(evidence)
        run = next(run for run in reversed(false.runs) if run.job.endswith(job))
        falsify(false, run, *false.calls_of(run))
        return set(false_reports(false))

    falsehoods = {
        comparison.each_start_is_recorded: lambda _, __, call: call.attempts.pop(0),
        comparison.each_outcome_is_that_of_its_run: lambda _, run, __: setattr(run, "ending", ""),
        comparison.done_means_returned: lambda false, run, _: false.committed.remove(run.id),
        comparison.the_metrics_count_the_same: lambda false, *_: false.letters_total.clear(),
        comparison.no_finished_function_runs_again: (
            lambda false, run, _: false.runs.append(replace(run, id="again"))
        ),
        comparison.a_letter_says_whether_its_function_had_finished: (
            lambda _, __, call: call.letters.append(comparison.Letter(time.time(), True, False))
        ),
    }
    assert set(falsehoods) == set(comparison.CHECKS)
    for check, falsify in falsehoods.items():
        assert check.__name__ in found_after(falsify, "/plain")


@pytest.mark.parametrize(
    ("drill", "fault"),
    [
        pytest.param(pool, fault, id=f"{pool}-{name}")
        for pool in POOLS
        for name, fault in (SHUTDOWNS | REDIS_FAULTS).items()
    ]
    + [pytest.param("threads", jobs_outlast_a_cold_shutdown, id="threads-jobs_outlast_shutdown")],
    indirect=["drill"],
)
def test_the_reports_are_true_and_the_runbook_repeats_nothing(drill, fault):
    assert not false_reports(suffer(drill, fault))
    expect_a_full_recovery(drill)


def test_the_operator_meets_no_letter_of_a_task_that_has_lost_its_lease(drill):
    """Redis has lost both leases, but only the atomic task's write rolls back."""

    def jobs_end_after_a_renewal_has_failed(drill):
        drill.stop_redis(keeps_data=False)
        drill.redis.start()
        wait_until(lambda: drill.worker.output().count("lease_lost") == 2)
        drill.release()

    evidence = suffer(drill, jobs_end_after_a_renewal_has_failed)
    letters = {
        (call.kind, letter.page_says_finished) for call in evidence.calls for letter in call.letters
    }
    assert letters == {("celery:plain", False)}
    expect_a_full_recovery(drill)


@pytest.mark.parametrize("drill", POOLS, indirect=True)
def test_the_same_holds_for_faults_at_random_moments(drill):
    print(f"CHAOS_SEED={SEED}")  # noqa: T201  (shown when the test fails)
    chance = random.Random(SEED)
    faults = ["shutdown", "restart", "restart without data"] * 3
    chance.shuffle(faults)
    drill.start_worker()
    for fault in faults:
        drill.send_round(seconds=chance.uniform(0, 1))
        time.sleep(chance.uniform(0, 2))
        if fault == "shutdown":
            cold_shutdown(drill)
        else:
            drill.stop_redis(keeps_data=fault == "restart")
            time.sleep(chance.uniform(0, 5))
            drill.redis.start()
    drill.settle()
    assert not false_reports(gather(drill))
    expect_a_full_recovery(drill)


@pytest.mark.parametrize(
    ("fault", "checks"),
    [
        (cold_shutdown, {comparison.each_start_is_recorded}),
        (
            partial(jobs_end_while_redis_is_away, keeps_data=True),
            {
                comparison.each_outcome_is_that_of_its_run,
                comparison.a_letter_says_whether_its_function_had_finished,
                comparison.no_finished_function_runs_again,
            },
        ),
    ],
    ids=["cold_shutdown", "redis_restart"],
)
def test_control_the_false_reports_of_an_earlier_release_are_found(
    drill, tmp_path_factory, fault, checks
):
    for name in WHEEL:
        (drill.path / name).symlink_to(check_out(WITH_FALSE_REPORTS, tmp_path_factory) / name)
    suffer(drill, fault)
    Operator(drill, "dead_letters").follow_the_page_on_dead_letters()
    drill.settle()
    assert set(false_reports(gather(drill))) == {check.__name__ for check in checks}
