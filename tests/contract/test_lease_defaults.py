"""By default, a call waits for its lease, and its transaction keeps every lease."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import wraps

import pytest
from django.db import transaction
from django.utils import timezone

from locks import Lease, LeaseError, LeaseHeld, LeaseUnavailable, leased, release
from locks.leases.backends.interface import Refused
from operations import Handle, current_claim
from operations.models import Operation
from operations.store.ending import rescue
from tests.contract import feature
from tests.contract.job_declarations import STEPS
from tests.contract.lease_features import COVERS, HELD, WAITS, before_commit, held
from tests.lab.idempotent_site import closing
from tests.lab.jobs import fresh, is_waiting
from tests.lab.scripted.models import Counter
from tests.lab.waiting import PATIENCE
from tests.lab.worker_session import as_worker  # noqa: F401
from tests.locks.leases.holding import block, take_away, unavailable, without_until_commit

__all__ = ["before_commit"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("lease_backend")]


def declare(jobs, if_held=None, retrying=(), **options):
    own = {"autoretry_for": retrying}

    @jobs.declare(
        for_operation=own, for_task=own | {"retry_backoff": 600, "retry_jitter": False}, **options
    )
    @leased("outer", ttl=600, if_held=if_held)
    @leased("a", ttl=600, if_held=if_held)
    def build(name: str = "x"):
        return "built"

    return build


def is_undone(row):
    return (row.state, row.attempts, row.history.get().is_interruption) == ("pending", 0, True)


def is_due_soon(row):
    return row.not_before <= timezone.now() + timedelta(seconds=30)


def age(row, seconds):
    since = timezone.now() - timedelta(seconds=seconds)
    Operation.objects.filter(pk=row.pk).update(deferred_since=since)


@pytest.mark.quick
@feature(HELD)
@pytest.mark.parametrize("atomic", [False, True])
def test_a_call_waits_without_a_retry_and_a_direct_call_raises(jobs, atomic):
    job = declare(jobs, atomic=atomic)
    with Lease("a", ttl=600):
        row = jobs.attempt(jobs.call(job))
        with pytest.raises(LeaseHeld):
            job()
    assert is_waiting(row)
    assert row.deferred_why == "Another owner holds the lease on 'a'."
    jobs.skip_wait()
    assert jobs.attempt(row).result == "built"


DEBOUNCED = {"unique": "{name}", "debounce": 600}


@feature(HELD)
@pytest.mark.parametrize(
    ("options", "waits"),
    [
        ({}, True),
        ({"if_held": "wait"}, True),
        ({"if_held": "raise"}, False),
        ({"retrying": (LeaseHeld,)}, False),
        ({"retrying": (LeaseError,), "if_held": "wait"}, False),
        ({"retrying": (LeaseUnavailable, Exception)}, True),
        (DEBOUNCED, True),
        (DEBOUNCED | {"if_held": "wait"}, True),
        (DEBOUNCED | {"resource": "other"}, True),
    ],
)
def test_which_calls_wait(jobs, options, waits):
    row = jobs.call(declare(jobs, **options))
    if "debounce" in options:
        jobs.skip_wait()
    with Lease("a", ttl=600):
        row = jobs.attempt(row)
    errors = [attempt.error_type for attempt in row.history.all()]
    assert (row.deferrals, errors) == ((1, []) if waits else (0, ["LeaseHeld"]))


@feature(HELD)
@pytest.mark.parametrize("if_held", [None, "skip", "raise"])
def test_a_call_waits_for_the_lease_server(jobs, monkeypatch, lease_backend, if_held):
    monkeypatch.setattr(lease_backend, "acquire", unavailable)
    assert is_waiting(jobs.attempt(jobs.call(declare(jobs, if_held)))) == (if_held != "raise")


@feature(HELD)
def test_a_waiting_call_has_not_begun(jobs):
    job = declare(jobs, unique="{name}", rate="1/h")
    row = jobs.call(job, "x")
    with Lease("a", ttl=600):
        for deferrals in 1, 2:
            assert jobs.attempt(row).deferrals == deferrals  # the rate allows another start
            assert jobs.call(job, "x").id == row.id
            jobs.skip_wait()
    Handle(row.id).cancel()
    assert (fresh(row).state, fresh(row).started_at) == ("cancelled", None)


@feature(HELD)
def test_a_call_looks_every_30_seconds_and_waits_without_a_limit(jobs):
    row = jobs.call(declare(jobs, retrying=(Exception,)))
    with Lease("a", ttl=600):
        age(row, 3000)
        assert is_due_soon(jobs.attempt(row))
        jobs.skip_wait()
        age(row, 7000)
        row = jobs.attempt(row)
    assert is_waiting(row)
    assert is_due_soon(row)


@feature(WAITS)
def test_a_call_looks_for_its_own_old_lease_every_30_seconds(jobs, monkeypatch):
    @jobs.declare(atomic=False)
    @leased("a", ttl=86_400)
    def build():
        rescue.rescue_claims_of("contract")

    monkeypatch.setattr(Lease, "release", lambda _: False)
    row = jobs.attempt(jobs.call(build))
    age(row, 7000)
    row = jobs.attempt(row)
    assert (row.state, row.deferrals, is_due_soon(row)) == ("pending", 1, True)


@feature(WAITS)
def test_looking_for_its_own_old_lease_repeats_no_work(jobs, monkeypatch, lease_backend):
    mails = []

    @jobs.declare(atomic=False)
    def build():
        mails.append("begun")
        with Lease("a", ttl=86_400):
            if len(mails) == 1:
                rescue.rescue_claims_of("contract")

    with monkeypatch.context() as killed:
        killed.setattr(Lease, "release", lambda _: False)
        row = jobs.attempt(jobs.call(build))
    for deferrals in 1, 2, 3, 4:
        with monkeypatch.context() as outage:
            if deferrals == 3:
                outage.setattr(lease_backend, "acquire", unavailable)
            row = jobs.attempt(row)
        assert (row.deferrals, is_due_soon(row), len(mails)) == (deferrals, True, 2)
        jobs.skip_wait()
    take_away()
    assert (jobs.attempt(row).state, len(mails), held()) == ("done", 3, [])


@feature(WAITS)
@pytest.mark.parametrize("lease_backend", ["valkey"], indirect=True)
def test_its_old_lease_in_postgresql_needs_no_redis(jobs, monkeypatch, lease_backend):
    owners = []
    monkeypatch.setattr(lease_backend, "acquire", unavailable)

    @jobs.declare(atomic=False)
    def build():
        with Lease("a", ttl=600, backend="postgres") as lease:
            owners.append(lease.owner)
            if len(owners) == 1:
                rescue.rescue_claims_of("contract")

    with monkeypatch.context() as killed:
        killed.setattr(Lease, "release", lambda _: False)
        row = jobs.attempt(jobs.call(build))
    assert jobs.attempt(row).deferrals == 1
    assert release("a", owners[0], backend="postgres")
    jobs.skip_wait()
    assert (jobs.attempt(row).state, len(owners)) == ("done", 2)


@feature(COVERS)
def test_a_release_by_the_owner_token_waits_for_the_commit(jobs):
    seen = []

    @jobs.declare(atomic=True)
    @leased("a", ttl=600)
    def build(*, lease):
        seen.append((release("a", lease.owner), held()))

    assert (jobs.attempt(jobs.call(build)).state, seen, held()) == ("done", [(True, ["a"])], [])


@feature(COVERS)
@pytest.mark.parametrize("until_commit", [True, False])
def test_without_until_commit_only_a_block_gets_the_functions_lease(
    jobs, monkeypatch, until_commit
):
    if not until_commit:
        without_until_commit(monkeypatch)
    function = leased("a", ttl=600)(lambda: None)

    @wraps(function, assigned=())
    def work():
        function()
        block()
        lease = Lease("a", ttl=600)
        return lease.acquire() and lease.release()

    row = jobs.attempt(jobs.call(jobs.declare(atomic=True)(work)))
    assert (row.result, held()) == (until_commit, [])


@feature(COVERS)
def test_a_former_holder_leaves_the_lease_of_another_thread_alone(jobs):
    has_kept, has_ended, successors = threading.Event(), threading.Event(), []

    @transaction.atomic
    def succeed():
        block()
        has_kept.set()
        assert has_ended.wait(PATIENCE)
        block()

    @jobs.declare(atomic=True)
    @leased("a", ttl=600)
    def work():
        take_away()
        successors.append(pool.submit(closing, succeed))
        assert has_kept.wait(PATIENCE)

    with ThreadPoolExecutor(1) as pool:
        assert is_undone(jobs.attempt(jobs.call(work)))
        has_ended.set()
    assert (successors[0].exception(), held()) == (None, [])


@feature(HELD)
def test_a_decorator_still_catches_the_error(jobs):
    def catching(function):
        @wraps(function)
        def run():
            with pytest.raises(LeaseHeld) as caught:
                function()
            return str(caught.value)

        return run

    @jobs.declare()
    @catching
    @leased("a", ttl=600)
    def work():
        pass

    with Lease("a", ttl=600):
        assert jobs.attempt(jobs.call(work)).result == "Another owner holds the lease on 'a'."


@feature(HELD)
@pytest.mark.parametrize("name", ["a", "b"], ids=["held by itself", "in a helper"])
def test_other_refusals_are_errors(jobs, name):
    @jobs.declare()
    @leased("a", ttl=600)
    @leased("{name}", ttl=600)
    def work(name: str):
        leased("helper", ttl=600)(lambda: None)()

    with Lease("helper", ttl=600):
        assert jobs.attempt(jobs.call(work, name)).history.get().error_type == "LeaseHeld"


def in_coroutines():
    async def take():
        async with Lease("a", ttl=600, wait=600):
            await asyncio.sleep(0.02)

    async def take_all():
        await asyncio.gather(take(), take(), take())

    asyncio.run(take_all())


@feature(COVERS)
@pytest.mark.parametrize("take", [block, in_coroutines])
@pytest.mark.parametrize("in_step", [False, True])
def test_a_helpers_lease_covers_the_commit(jobs, request, take, in_step):
    seen, last = [], request.getfixturevalue("before_commit")

    def write():
        transaction.on_commit(lambda: seen.append(held()))
        Counter.objects.create(name="a")
        take()

    @jobs.declare(**STEPS if in_step else {"atomic": True})
    def work():
        return current_claim().step("write", write) if in_step else write()

    last.append(take_away)
    row = jobs.attempt(jobs.call(work))
    assert (is_undone(row), Counter.objects.count()) == (True, 0)
    last[:] = [lambda: seen.append(held())]
    jobs.skip_wait()
    assert (jobs.attempt(row).state, seen) == ("done", [["a"], []])


@feature(COVERS)
@pytest.mark.timeout(PATIENCE)
def test_a_coroutine_gets_a_lease_whose_holder_it_did_not_know_when_it_began_to_wait(
    jobs, monkeypatch, lease_backend
):
    waits, acquire, wait = threading.Event(), lease_backend.acquire, lease_backend.wait

    def grant_late(*args, **options):
        answer = acquire(*args, **options)
        assert isinstance(answer, Refused) or waits.wait(PATIENCE)
        return answer

    monkeypatch.setattr(lease_backend, "acquire", grant_late)
    monkeypatch.setattr(lease_backend, "wait", lambda *args: waits.set() or wait(*args))

    @jobs.declare(atomic=True)
    def work():
        in_coroutines()

    assert jobs.attempt(jobs.call(work)).state == "done"


@feature(COVERS)
@pytest.mark.parametrize("jobs", ["operation"], indirect=True)
@pytest.mark.parametrize("has_lease", [False, True])
def test_only_a_lease_costs_a_separate_commit(jobs, request, has_lease):
    request.getfixturevalue("as_worker")()
    seen = []
    request.getfixturevalue("before_commit").append(
        lambda: seen.append(transaction.get_connection().connection.info.transaction_status.name)
    )

    @jobs.declare(atomic=True)
    def work():
        Counter.objects.create(name="a")
        return has_lease and block()

    assert jobs.attempt(jobs.call(work)).state == "done"
    assert seen == ["INTRANS" if has_lease else "IDLE"]
