"""``sekali_worker --threads``: how it stops, and survives its servers."""

import os
import signal
from datetime import timedelta

import pytest
from django.db import connection

from operations.models import Attempt, DeadLetter, Heartbeat
from tests.lab.process import is_gone
from tests.lab.waiting import wait_until
from tests.operations.engine.pulling.threaded.helpers import at_gate, ended, jobs, labels, start

pytestmark = pytest.mark.slow


@pytest.mark.release
def test_it_has_threads_times_concurrency_and_all_get_their_grace(stack, tmp_path):
    worker = start(stack, "--threads", "2", processes=2, SEKALI_SHUTDOWN_GRACE="600")
    rows = jobs("calling", 4, gate=(gate := tmp_path / "gate"))
    assert set(at_gate(gate, 4)) == {worker.pid}
    os.kill(worker.pid, signal.SIGTERM)
    wait_until(lambda: "Warm shutdown" in worker.output())
    gate.touch()
    wait_until(lambda: not worker.is_running)
    assert {(row.state, row.attempts) for row in rows.all()} == {("done", 1)}
    assert worker.returncode == 0


@pytest.mark.short_timeouts
def test_the_job_of_a_killed_process_commits_once(stack, tmp_path):
    start(stack, "--threads", "2")
    rows = jobs("atomic", gate=(gate := tmp_path / "gate"))
    (pid,) = at_gate(gate, 1)
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: is_gone(pid))
    gate.touch()
    assert [(row.state, row.attempts) for row in ended(rows)] == [("done", 2)]
    assert len(labels(rows)) == 1


def test_after_the_grace_attempts_are_handed_back_uncounted(stack, tmp_path):
    worker = start(stack, "--threads", "2", SEKALI_SHUTDOWN_GRACE="0.5")
    rows = jobs("atomic", 2, gate=(gate := tmp_path / "gate"))
    at_gate(gate, 2)
    assert worker.terminate() == 0
    assert set(rows.values_list("state", "attempts", "losses")) == {("pending", 0, 0)}
    assert [row.history.get().is_interruption for row in rows] == [True, True]
    assert labels(rows) == []


@pytest.mark.release
def test_a_deploy_under_a_full_pool_runs_the_hooks_and_begins_nothing_more(stack, tmp_path):
    worker = start(stack, "--threads", "8", "--connections", "3", SEKALI_SHUTDOWN_GRACE="600")
    rows = jobs("hooked", 8, gate=(gate := tmp_path / "gate"))
    at_gate(gate, 2)
    os.kill(worker.pid, signal.SIGTERM)
    wait_until(lambda: "Warm shutdown" in worker.output())
    gate.touch()
    wait_until(lambda: not worker.is_running)
    ends = sorted(rows.values_list("state", "attempts"))
    assert ends == [("done", 1)] * 2 + [("pending", 0)] * 6
    assert labels(rows) == ["hook"] * 2


def test_it_exits_with_an_error_once_half_of_its_threads_are_stuck(stack, tmp_path):
    worker = start(stack, "--threads", "4")
    neighbour = jobs("calling", gate=(gate := tmp_path / "gate"))
    at_gate(gate, 1)
    for number in range(2):
        assert "worker_giving_up" not in worker.output()
        stuck = jobs("stuck", gate=tmp_path / f"pipe{number}")
        wait_until(Attempt.objects.filter(operation__in=stuck, category="timeout").exists)
    wait_until(lambda: "worker_giving_up" in worker.output())
    gate.touch()
    wait_until(lambda: not worker.is_running)
    assert worker.returncode == 1
    assert neighbour.values_list("state", "attempts").get() == ("done", 1)


@pytest.mark.release
def test_the_program_of_a_blocked_thread_is_killed(stack):
    start(stack, "--threads", "8")
    ended(stuck := jobs("blocked"))
    (program,) = labels(stuck)
    wait_until(lambda: is_gone(int(program)))


def test_a_time_out_spares_what_an_earlier_attempt_on_its_thread_has_started(stack):
    start(stack, "--threads", "1")
    program = ended(jobs("launching"))[0].result
    assert ended(jobs("hasty", how="sleep"))[0].state == "dead"
    ended(jobs("calling", gate="/"))
    assert not is_gone(program)
    os.kill(program, signal.SIGKILL)


@pytest.mark.release
@pytest.mark.short_timeouts(
    DATABASE_IDLE_IN_TRANSACTION_TIMEOUT=5, SEKALI_CLAIM_TTL=6, SEKALI_LEASE_TTL=8
)
def test_claims_are_renewed_together_while_the_pool_is_exhausted(stack, tmp_path):
    start(stack, "--threads", "6", "--connections", "2")
    rows = jobs("calling", 4, gate=(gate := tmp_path / "gate")) | jobs("atomic", gate=gate)
    wait_until(lambda: Heartbeat.objects.count() == 5)
    first = Heartbeat.objects.latest("expires_at").expires_at
    renewed = Heartbeat.objects.filter(expires_at__gt=first + timedelta(seconds=6))
    wait_until(lambda: renewed.count() == 5)
    assert Heartbeat.objects.values("expires_at").distinct().count() <= 2
    assert len(at_gate(gate, 5)) == 5
    gate.touch()
    assert {(row.state, row.attempts) for row in ended(rows)} == {("done", 1)}


def test_waiting_jobs_survive_a_restart_of_the_database(stack, postgres, tmp_path):
    start(stack, "--threads", "8")
    rows = jobs("calling", 6, gate=(gate := tmp_path / "gate"))
    at_gate(gate, 6)
    postgres.restart()
    connection.close()
    gate.touch()
    assert {(row.state, row.attempts) for row in ended(rows)} == {("done", 1)}


@pytest.mark.release
def test_behind_pgbouncer(stack, pooler, tmp_path):
    start(stack, "--threads", "12", DATABASE_URL=pooler(2).url)
    rows = jobs("calling", 10, gate=(gate := tmp_path / "gate"))
    at_gate(gate, 10)
    (late,) = ended(jobs("hasty", how="query"))
    assert DeadLetter.objects.get(operation=late).error_type == "SoftTimeLimitExceeded"
    gate.touch()
    assert {(row.state, row.attempts) for row in ended(rows)} == {("done", 1)}
    assert labels(rows) == ["after"] * 10 + ["before"] * 10
