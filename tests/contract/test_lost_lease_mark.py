"""Operators see when ``LeaseLost`` has made a finished function run again."""

import pytest

from locks import LeaseLost, leased
from operations.operators.dead_letters import finished
from operations.store.controls.interrupted_calls import LOST_LEASE
from tests.contract import feature
from tests.lab.staff import chief, staff
from tests.operations.admin.call_pages import LIST
from tests.operations.operators.dead_letters.pages import read

pytestmark = pytest.mark.slow

__all__ = ["chief", "staff"]


@pytest.mark.in_ci("task-*")
@feature("Retries and dead letters")
@pytest.mark.parametrize(
    ("losses", "retries", "state"), [(0, 0, "done"), (1, 0, "dead"), (1, 1, "done"), (2, 1, "dead")]
)
def test_the_list_marks_a_call_that_ran_again(jobs, locks, chief, losses, retries, state):
    runs, options = [], {"autoretry_for": (LeaseLost,), "max_retries": retries}

    @jobs.declare(atomic=False, for_operation=options, for_task=options)
    @leased("mail", ttl=30)
    def mail():
        runs.append("sent")
        if len(runs) <= losses:
            locks.flush()

    row = jobs.attempt(jobs.call(mail))
    if retries:
        jobs.skip_wait()
        row = jobs.attempt(row)
    assert (row.state, len(runs)) == (state, 1 + retries)
    assert (LOST_LEASE in read(chief, LIST)) == bool(retries)
    assert (str(row.pk) in chief.get(LIST, {"q": f"{state} {LOST_LEASE}"}).text) == bool(retries)
    if state == "dead":
        assert "function had finished" in finished.described(row.letters.get())


@feature("Retries and dead letters")
@pytest.mark.parametrize("atomic", [True, False])
def test_the_admin_shows_a_loss_that_raised_no_error(jobs, locks, chief, atomic):
    losses = [locks.flush]

    @jobs.declare(atomic=atomic)
    @leased("mail", ttl=600)
    def mail():
        if losses:
            losses.pop()()

    row = jobs.attempt(jobs.call(mail))
    if atomic:
        jobs.skip_wait()
        row = jobs.attempt(row)
    assert row.state == "done"
    assert (str(row.pk) in chief.get(LIST, {"q": LOST_LEASE}).text) == atomic
    assert ("was lost during this attempt" in read(chief, f"{LIST}{row.pk}/change/")) != atomic
