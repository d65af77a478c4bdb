"""A call whose arguments only newer code takes has not begun."""

from datetime import timedelta

import pytest
from django.db.models.functions import Now
from django.utils import timezone

from operations import NotReady
from operations.models import Operation
from tests.contract import feature
from tests.contract.lost_claims import DEAD
from tests.lab.jobs import change, is_waiting

pytestmark = pytest.mark.slow


def plain(account=0): ...


async def awaited(account=0): ...


def not_ready(account=0, full=False):
    raise NotReady(1)


def call_from_newer_code(jobs, job):
    row = jobs.call(job)
    added = {"kwargs": {"full": True}} if jobs.is_task else {"full": True}
    return change(row, payload=row.payload | added)


@feature(DEAD)
@pytest.mark.parametrize("function", [plain, awaited, not_ready])
def test_only_an_unfit_call_backs_off_and_can_still_expire(jobs, function):
    row = jobs.attempt(call_from_newer_code(jobs, jobs.declare(atomic=False)(function)))
    jobs.skip_wait()
    row = jobs.attempt(change(row, deferred_since=Now() - timedelta(minutes=30)))
    assert is_waiting(row)
    backs_off = row.not_before > timezone.now() + timedelta(minutes=4)
    assert [backs_off, row.epoch is None] == [function is not not_ready] * 2


@feature(DEAD)
@pytest.mark.parametrize(("function", "deferrals"), [(plain, 1), (not_ready, 0)])
def test_only_an_unfit_call_leaves_the_rate_to_the_next(jobs, function, deferrals):
    job = jobs.declare(rate="1/h")(function)
    jobs.attempt(call_from_newer_code(jobs, job))
    Operation.objects.update(not_before=Now() + timedelta(hours=2))
    assert jobs.attempt(call_from_newer_code(jobs, job)).deferrals == deferrals
