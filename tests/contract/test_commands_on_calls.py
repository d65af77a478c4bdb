"""What an operator's commands do to a waiting call, and what they show of it."""

from datetime import timedelta

import pytest
from django.db.models import F
from django.utils import timezone

from locks import Lease, leased
from operations.running.attempts import lease_waits
from operations.store import simulation
from operations.store.claiming import claims
from operations.store.ending import rescue
from tests.contract import feature
from tests.contract.job_declarations import both
from tests.lab.commands import command, read
from tests.lab.jobs import HOUR, change, fresh, is_waiting

pytestmark = pytest.mark.slow

DEBOUNCE = "`unique`, `debounce` and `max_delay`"


def debounced(jobs, by=None):
    def render(version: int):
        return version

    options = {"resource": "a"} if by == "resource" else {}
    function = leased("a", ttl=600)(render) if by == "decorator" else render
    return jobs.declare(unique="page", debounce=7200, **options)(function)


def run_now(row):
    command("sekali", "calls", "run-now", row.pk, "--reason=Needed")
    return fresh(row)


@feature(DEBOUNCE)
def test_after_run_now_later_calls_replace_only_the_arguments(jobs):
    job = debounced(jobs)
    row = run_now(jobs.call(job, 1))
    for version in 2, 3:
        merged = jobs.call(job, version)
        assert (merged.id, merged.not_before, merged.asleep) == (row.id, row.not_before, False)
    assert jobs.attempt(row).result == 3
    assert jobs.call(job, 4).asleep


@feature(DEBOUNCE)
def test_a_call_that_is_merely_due_is_postponed(jobs):
    job = debounced(jobs)
    row = jobs.call(job, 1)
    assert simulation.skip_ahead()
    assert jobs.call(job, 2).not_before > row.not_before


@feature(DEBOUNCE)
@pytest.mark.parametrize("by", ["decorator", "resource"])
@pytest.mark.parametrize("pause", [600, 86_400])
def test_run_now_outlasts_a_wait_for_a_lease(jobs, settings, monkeypatch, by, pause):
    settings.SEKALI_PARK_DELAY = pause
    monkeypatch.setattr(lease_waits, "LONGEST_PAUSE", pause)
    job = debounced(jobs, by)
    row = run_now(jobs.call(job, 1))
    with Lease("a", ttl=600):
        assert is_waiting(row := jobs.attempt(row))
        assert row.deferrals == 1
        for version in 2, 3:
            merged = jobs.call(job, version)
            assert (merged.id, merged.not_before <= row.not_before) == (row.id, True)
            row = merged
    change(row, **{name: F(name) - 3 * HOUR for name in ("not_before", "run_after", "due_at")})
    assert jobs.call(job, 4).not_before < timezone.now()
    assert jobs.attempt(row).result == 4


@feature(DEBOUNCE)
@pytest.mark.parametrize("end", [rescue.return_claims_of, rescue.rescue_claims_of])
def test_run_now_outlasts_a_claim_that_ends_before_the_function_begins(jobs, end):
    job = debounced(jobs, "decorator")  # with a lease, a claimed call keeps its unique key
    row = run_now(jobs.call(job, 1))
    assert claims.claim(row.id, row.kind, claimed_by="gone/1#a", fifo=False)
    assert end("gone/1#a")[0]
    merged = jobs.call(job, 2)
    assert (merged.id, merged.asleep) == (row.id, False)
    assert jobs.attempt(row).result == 2


@feature(DEBOUNCE)
@pytest.mark.parametrize("seconds", [0, 60])
def test_only_a_countdown_postpones_a_call_after_run_now(jobs, seconds):
    job, delay = debounced(jobs), timedelta(seconds=seconds)
    row = run_now(jobs.call(job, 1))
    later = jobs.call(
        job, 2, using={"countdown": seconds} if jobs.is_task else {"run_after": delay}
    )
    assert (later.id, later.asleep) == (row.id, bool(seconds))
    assert row.not_before + delay <= later.not_before < row.not_before + HOUR
    assert jobs.call(job, 3).not_before == later.not_before


@feature("Retries and dead letters")
def test_the_list_of_retrying_calls_has_their_errors_without_secrets(jobs):
    @jobs.declare(**both(autoretry_for=(KeyError,)))
    def sync(password: str):
        raise KeyError(f"No plan\x1b[2J for {password}")

    jobs.attempt(jobs.call(sync, "open-sesame"))
    listing = "sekali", "calls", "list", *["--operations"] * (not jobs.is_task)
    text = command(*listing, "--state=retrying")
    head, line, _ = text.splitlines()
    assert line[head.index("ERROR") :].startswith("KeyError: 'No plan")
    (call,) = read(*listing, "--state=retrying")
    assert call["error"].startswith("KeyError: 'No plan")
    assert "open-sesame" not in text + call["error"]
    assert "\x1b" not in text
    assert "KeyError" in command(*listing, "--state=pending")
    assert "ERROR" not in command(*listing)
