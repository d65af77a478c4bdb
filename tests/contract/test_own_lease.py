"""A job's work is not kept out by a lease that the job itself holds."""

from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import wraps

import pytest
from celery import Task
from django.db import transaction

from locks import Lease, LeaseHeld, leased
from locks.leases.held_leases import held_leases
from operations import current_claim
from operations.models import Operation
from operations.store.running import task_payloads
from tests.contract import feature
from tests.contract.lease_features import RESOURCE, SKIP
from tests.lab.scripted.models import Counter

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("lease_backend")]

for_tasks = pytest.mark.parametrize("jobs", ["task"], indirect=True)
RETRYING = {"autoretry_for": (ConnectionError,)}


def held():
    return [lease.key for lease in held_leases()]


def watching(seen):
    """Return the hook of a task that notes the leases, the rows and the call's state."""

    def after_return(*_):
        seen.append((held(), Counter.objects.count(), Operation.objects.latest("seq").state))

    return {"after_return": after_return}


@feature(RESOURCE)
@for_tasks
@pytest.mark.parametrize("options", [{}, RETRYING | {"bind": True}], ids=["plain", "autoretry"])
@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize("fails", [False, True])
def test_a_task_releases_the_lease_that_its_function_has_shared(jobs, options, atomic, fails):
    seen = []

    @jobs.declare(resource="a", atomic=atomic, for_task=options | watching(seen))
    @leased("a", ttl=600)
    def work(*_):
        Counter.objects.create(name="a")
        if fails:
            raise LookupError

    for _ in range(2):  # an atomic task's ``run`` is wrapped during its first call
        assert jobs.attempt(jobs.call(work)).state == ("dead" if fails else "done")
        assert seen.pop() == ([], 0 if atomic and fails else 1, "running")
        Counter.objects.all().delete()


@feature(RESOURCE)
@for_tasks
def test_it_is_also_released_if_a_lost_attempt_has_committed_the_function(jobs):
    seen = []

    @jobs.declare(resource="a", atomic=True, for_task=watching(seen))
    @leased("a", ttl=600)
    def work():
        raise AssertionError

    row = jobs.call(work)
    task_payloads.keep_returned(row.id, "[7]")
    assert (jobs.attempt(row).result, seen[0][0]) == (7, [])


class InTransaction(Task):
    def __call__(self):
        with transaction.atomic():
            self.run()
            self.before_commit()


@pytest.mark.quick
@feature(RESOURCE)
@for_tasks
def test_the_shared_lease_outlasts_the_transaction_of_a_base_class(jobs):
    seen = []
    options = {"base": InTransaction, "before_commit": lambda _: seen.append(held())}

    @jobs.declare(resource="a", for_task=options)
    @leased("a", ttl=600)
    def work():
        transaction.on_commit(lambda: seen.append(held()))

    assert (jobs.attempt(jobs.call(work)).state, seen) == ("done", [["a"], []])


@feature(RESOURCE)
@for_tasks
def test_the_shared_lease_of_an_atomic_task_lasts_until_its_commit(jobs, monkeypatch):
    seen = []

    @jobs.declare(resource="a", atomic=True)
    @leased("a", ttl=600)
    def work():
        db = current_claim()._claim.session
        monkeypatch.setattr(db, "before_fence", lambda **_: seen.append(held()))
        transaction.on_commit(lambda: seen.append(held()))

    assert (jobs.attempt(jobs.call(work)).state, seen) == ("done", [["a"], []])


def decorated(function):
    return wraps(function)(lambda: function())  # noqa: PLW0108


@feature(RESOURCE)
@for_tasks
@pytest.mark.parametrize(
    ("decorate", "left"),
    [
        (lambda work: decorated(leased("a", ttl=600)(work)), ["a"]),
        (lambda work: leased("b", ttl=600)(leased("a", ttl=600)(work)), []),
        (leased("b", ttl=600), ["a"]),
    ],
    ids=["not outermost", "two leases", "only in a helper"],
)
def test_only_the_outermost_decorator_releases_it(jobs, decorate, left):
    seen = []

    def work():
        leased("a", ttl=600, reentrant=True)(lambda: None)()

    task = jobs.declare(resource="a", for_task=watching(seen))(decorate(work))
    assert (jobs.attempt(jobs.call(task)).state, seen[0][0], held()) == ("done", left, [])


@pytest.mark.quick
@feature(RESOURCE)
@pytest.mark.parametrize("resource", [{}, {"resource": "a"}], ids=["leased", "resource"])
def test_a_reentrant_step_shares_the_lease_of_its_job(jobs, resource):
    @leased("a", ttl=600, reentrant=True)
    def part(*, lease):
        return lease.owner

    @jobs.declare(atomic=False, for_task={"sekali": {"steps": True}}, **resource)
    @leased("a", ttl=600)
    def work(*, lease):
        return current_claim().step("part", part) == part() == lease.owner and held()

    assert (jobs.attempt(jobs.call(work)).result, held()) == (["a"], [])


@feature(RESOURCE)
def test_a_reentrant_block_shares_the_resource_with_no_other_thread(jobs):
    def enter():
        with Lease("a", ttl=600, reentrant=True) as lease:
            return lease.fence

    @jobs.declare(resource="a", atomic=False)
    def work():
        refusal = pytest.raises(LeaseHeld, match="one thread at a time")
        with Lease("a", ttl=600, reentrant=True), ThreadPoolExecutor() as pool, refusal:
            pool.submit(copy_context().run, enter).result()
        return enter() > 0 and held()

    assert jobs.attempt(jobs.call(work)).result == ["a"]


@feature(RESOURCE)
def test_a_job_does_not_share_the_lease_of_the_code_that_runs_it(jobs):
    @jobs.declare(atomic=False)
    @leased("a", ttl=600, reentrant=True, if_held="raise")
    def work():
        pass

    with Lease("a", ttl=600):
        assert "Another owner" in jobs.attempt(jobs.call(work)).history.get().message


@feature(SKIP)
@for_tasks
def test_a_replacement_waits_where_a_call_from_delay_is_skipped(jobs):
    @jobs.declare(for_task={"bind": True})
    @leased("a", ttl=600, if_held="skip")
    def sync(self, page):
        if page == 1:
            self.delay(page)
            return self.replace(self.s(page + 1))
        return page

    jobs.attempt(jobs.call(sync, 1))
    _, sent, replacement = Operation.objects.order_by("seq")
    with Lease("a", ttl=600):
        assert (jobs.attempt(sent).state, jobs.attempt(replacement).state) == ("done", "pending")
    jobs.skip_wait()
    assert jobs.attempt(replacement).result == 2
