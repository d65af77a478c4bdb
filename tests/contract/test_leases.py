import re
from contextlib import nullcontext, suppress
from functools import partial, wraps

import pytest
from django.db import transaction

from locks import Lease, LeaseHeld, LeaseLost, leased, release
from locks.leases.held_leases import held_leases
from operations import current_claim
from operations.store.ending import cancellation, rescue
from tests.contract import feature
from tests.contract.lease_features import COVERS, WAITS, before_commit, held
from tests.lab.jobs import fresh
from tests.lab.scripted.models import Counter
from tests.locks.leases.holding import take_away, without_until_commit

__all__ = ["before_commit"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("lease_backend")]


@pytest.mark.quick
@feature(COVERS)
def test_without_until_commit_only_the_jobs_own_leases_last(jobs, before_commit, monkeypatch):
    without_until_commit(monkeypatch)
    seen = []
    before_commit.append(lambda: seen.append(held()))

    @leased("helper", ttl=600)
    def helper():
        pass

    @jobs.declare(atomic=True)
    @leased("outer:{depth}", ttl=600)
    @leased("inner:{depth}", ttl=600)
    def descend(depth: int):
        with Lease("block", ttl=600):
            helper()
        if depth:
            descend(depth - 1)
            transaction.on_commit(lambda: seen.append(held()))

    assert jobs.attempt(jobs.call(descend, 1)).state == "done"
    assert seen == [["inner:1", "outer:1"], []]


@pytest.mark.quick
@feature(COVERS)
def test_a_rollback_releases_the_lease(jobs):
    @jobs.declare(atomic=True)
    @leased("a", ttl=600)
    def fail():
        Counter.objects.create(name="a")
        raise LookupError

    row = jobs.attempt(jobs.call(fail))
    assert (row.history.get().error_type, held(), Counter.objects.count()) == ("LookupError", [], 0)


@feature(COVERS)
def test_a_held_lease_reaches_autoretry_for(jobs):
    retrying = {"autoretry_for": (LeaseHeld,)}

    @jobs.declare(atomic=True, for_operation=retrying, for_task=retrying)
    @leased("a", ttl=600)
    def work():
        pass

    with Lease("a", ttl=600):
        row = jobs.attempt(jobs.call(work))
    assert list(row.history.values_list("outcome", "error_type")) == [("retry", "LeaseHeld")]


@pytest.mark.quick
@feature(COVERS)
@pytest.mark.parametrize("has_returned", [False, True])
def test_a_lost_lease_rolls_the_job_back(jobs, before_commit, has_returned):
    retrying = {"autoretry_for": (LeaseLost,)}

    def lose(lease):
        take_away()  # the holder's own release would wait for the commit
        with suppress(LeaseLost):
            lease.renew()

    @jobs.declare(atomic=True, for_operation=retrying, for_task=retrying)
    @leased("a", ttl=600)
    def write(*, lease):
        Counter.objects.create(name="a")
        if has_returned:
            before_commit.append(lambda: lose(lease))
        else:
            lose(lease)

    row = jobs.attempt(jobs.call(write))
    assert (row.state, row.deferrals, Counter.objects.count()) == ("pending", has_returned, 0)


@feature(COVERS)
def test_a_decorator_above_it_may_call_the_function_again(jobs):
    def twice(function):
        return wraps(function)(lambda: [function(), function()])

    @jobs.declare(atomic=True)
    @twice
    @leased("a", ttl=600)
    def look():
        return held()

    assert jobs.attempt(jobs.call(look)).result == [["a"], ["a"]]
    assert held() == []


@feature(COVERS)
def test_code_after_the_function_shares_its_lease(jobs, before_commit):
    seen, again = [], Lease("a", ttl=600)
    before_commit.append(lambda: seen.append(held()))

    def with_hook(function):
        @wraps(function)
        def run():
            first = function()
            with again:
                again.check()
                return again.fence == first

        return run

    @jobs.declare(atomic=True)
    @with_hook
    @leased("a", ttl=600)
    def work(*, lease):
        with pytest.raises(LeaseHeld), again:
            pass
        return lease.fence

    assert jobs.attempt(jobs.call(work)).result is True
    with again:
        seen.append(held())
    assert (seen, held()) == ([["a"], ["a"]], [])


@feature(WAITS)
@pytest.mark.parametrize("as_block", [False, True])
def test_a_call_waits_for_its_old_lease_and_another_call_does_not(jobs, monkeypatch, as_block):
    options, runs = {"ttl": 600}, []

    def build():
        with Lease("a", **options) if as_block else nullcontext():
            if not runs:
                rescue.rescue_claims_of("contract")
            runs.append("built")

    with_lease = leased("a", if_held="raise", **options)
    job = jobs.declare(atomic=False)(build if as_block else with_lease(build))
    with monkeypatch.context() as killed:
        killed.setattr(Lease, "release", lambda _: False)
        row = jobs.attempt(jobs.call(job))
    row = jobs.attempt(row)
    assert (row.state, row.attempts, row.deferrals) == ("pending", 1, 1)
    assert "still holds the lease on a" in row.deferred_why

    other = jobs.attempt(jobs.call(job))
    assert other.history.get().error_type == "LeaseHeld"
    cancellation.cancel_for_operator([other.id])

    release("a", held_leases()[0].owner)
    jobs.skip_wait()
    jobs.work()
    assert (fresh(row).state, len(runs)) == ("done", 2)


@feature(WAITS)
def test_a_lease_of_the_same_attempt_is_no_reason_to_wait(jobs):
    @jobs.declare(atomic=False)
    def nested():
        with Lease("a", ttl=600), Lease("a", ttl=600):
            pass

    assert jobs.attempt(jobs.call(nested)).history.get().error_type == "LeaseHeld"


@feature(WAITS)
def test_the_owner_token_has_the_same_form_as_outside_a_job(jobs):
    @jobs.declare()
    def owners():
        return [Lease("a", ttl=600).owner for _ in range(2)]

    first, second = jobs.attempt(jobs.call(owners)).result
    assert re.fullmatch("[0-9a-f]{32}", first)
    assert first != second


@feature(COVERS)
def test_a_function_that_releases_its_lease_itself_commits(jobs):
    @jobs.declare(atomic=True)
    @leased("a", ttl=600, until_commit=False)
    def write(*, lease):
        Counter.objects.create(name="a")
        lease.release()
        return held()

    row = jobs.attempt(jobs.call(write))
    assert (row.state, row.result, Counter.objects.count()) == ("done", [], 1)


@feature(COVERS)
def test_the_lease_of_a_step_lasts_until_its_commit(jobs, before_commit):
    seen = []
    before_commit.append(lambda: seen.append(held()))

    @leased("a", ttl=600)
    def add():
        transaction.on_commit(lambda: seen.append(held()))

    @jobs.declare(atomic=False, for_task={"sekali": {"steps": True}})
    def work():
        current_claim().step("plain", add)
        current_claim().step("partial", partial(add))
        current_claim().step("helper", lambda: [add()])

    assert jobs.attempt(jobs.call(work)).state == "done"
    assert seen == [["a"], [], ["a"], [], ["a"], []]


@feature(COVERS)
def test_a_lost_lease_rolls_its_step_back(jobs, before_commit):
    @leased("a", ttl=600)
    def add(*, lease):
        Counter.objects.create(name="a")
        before_commit.append(lease._state.take_away)

    @jobs.declare(atomic=False, for_task={"sekali": {"steps": True}})
    def work():
        current_claim().step("add", add)

    row = jobs.attempt(jobs.call(work))
    assert (row.state, row.deferrals, Counter.objects.count()) == ("pending", 1, 0)
