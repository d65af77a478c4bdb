import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from django.contrib.auth import get_user_model
from django.urls import reverse

from locks import Lease, LeaseHeld, leased
from locks.leases.acquiring import Acquirer
from operations import NotReady, current_claim
from operations.calling.middleware import chain
from operations.models import DeadLetter, Operation
from operations.store.ended import dead_letters
from tests.contract import feature
from tests.contract.lease_features import SKIP
from tests.lab.tenants import tenant
from tests.lab.waiting import PATIENCE

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("lease_backend")]


@pytest.mark.quick
@feature(SKIP)
@pytest.mark.parametrize("atomic", [True, False])
def test_a_new_call_is_skipped_and_its_page_says_so(jobs, atomic, client):
    client.force_login(get_user_model().objects.create_superuser("operator"))

    @jobs.declare(atomic=atomic)
    @leased("feed:{pk}", ttl=600, if_held="skip")
    def poll(pk: int):
        return pk

    with Lease("feed:1", ttl=600):
        skipped, other = (jobs.attempt(jobs.call(poll, pk)) for pk in (1, 2))
    assert (skipped.state, skipped.result, other.result) == ("done", None, 2)
    for row in skipped, other:
        page = client.get(reverse("admin:operations_operation_change", args=[row.pk]))
        assert (b"another owner held the lease on feed:" in page.content) == (row is skipped)


@feature(SKIP)
@pytest.mark.parametrize("error", [ConnectionError(), NotReady(600)], ids=["retry", "resumed"])
def test_a_call_that_has_begun_waits_and_uses_no_retry(jobs, error):
    errors, retrying = [error], {"autoretry_for": (ConnectionError,), "max_retries": 1}

    @jobs.declare(for_operation=retrying, for_task=retrying)
    @leased("a", ttl=600, if_held="skip")
    def ship():
        if errors:
            raise errors.pop()
        return "shipped"

    row = jobs.attempt(jobs.call(ship))
    jobs.skip_wait()
    with Lease("a", ttl=600):
        row = jobs.attempt(row)
    assert row.state == "pending"
    assert "has begun its work" in row.deferred_why
    jobs.skip_wait()
    assert jobs.attempt(row).result == "shipped"


@feature(SKIP)
@pytest.mark.parametrize("atomic", [True, False])
@pytest.mark.parametrize(
    ("following", "state"), [(2, "pending"), (1, "done")], ids=["next", "same"]
)
def test_a_call_for_the_next_page_waits(jobs, atomic, following, state):
    made, read = [], []

    @jobs.declare(atomic=atomic)
    @leased("catalog", ttl=600, if_held="skip")
    def poll(page: int):
        read.append(page)
        made.extend([] if made else [jobs.call(poll, following)])

    jobs.attempt(jobs.call(poll, 1))
    with Lease("catalog", ttl=600):  # the page before, another page, or a new poll
        assert jobs.attempt(made[0]).state == state
    if state == "pending":
        jobs.skip_wait()
        assert jobs.attempt(made[0]).state == "done"
    assert read == [*range(1, following + 1)]


@feature(SKIP)
def test_a_call_does_not_inherit_that_its_caller_was_a_next_page(jobs):
    made = []

    @jobs.declare()
    @leased("catalog", ttl=600, if_held="skip")
    def poll(page: int):
        row = Operation.objects.get(state="running")
        with chain.inheriting(row.captured, row.scope):  # as for a call from another thread
            made.append(jobs.call(poll, 2))

    jobs.attempt(jobs.call(poll, 1))
    jobs.attempt(made[0])
    with Lease("catalog", ttl=600):
        assert jobs.attempt(made[1]).state == "done"


@feature(SKIP)
def test_a_call_that_another_holder_has_made_is_skipped(jobs):
    made = []

    @jobs.declare()
    @leased("catalog", ttl=600, if_held="skip")
    def rebuild(page: int):
        return page

    @jobs.declare()
    @leased("catalog", ttl=600)
    def load():
        made.append(jobs.call(rebuild, 2))

    jobs.attempt(jobs.call(load))
    with Lease("catalog", ttl=600):
        row = jobs.attempt(made[0])
    assert (row.state, row.result) == ("done", None)


@feature(SKIP)
def test_a_replayed_call_waits(jobs):
    @jobs.declare(for_operation={"max_retries": 0})
    @leased("a", ttl=600, if_held="skip")
    def ship():
        raise LookupError

    row = jobs.attempt(jobs.call(ship))
    assert dead_letters.replay(DeadLetter.objects.get().pk, by=None)
    with Lease("a", ttl=600):
        assert "has begun its work" in jobs.attempt(row).deferred_why


@feature(SKIP)
@pytest.mark.parametrize("method", ["step", "call"])
def test_a_step_raises_and_a_helper_is_skipped(jobs, method):
    seen = []

    @leased("a", ttl=600, if_held="skip")
    def part(key=None):
        return "ran"

    @jobs.declare(atomic=False, for_task={"sekali": {"steps": True}})
    def work():
        seen.append(part())
        getattr(current_claim(), method)("part", part)

    with Lease("a", ttl=600):
        attempt = jobs.attempt(jobs.call(work)).history.get()
    assert (seen, attempt.error_type) == ([None], "LeaseHeld")
    assert "skipped" not in attempt.details


@feature(SKIP)
@pytest.mark.parametrize("atomic", [True, False])
@pytest.mark.parametrize(
    ("holder", "is_skipped"), [("north", True), ("south", False), ("", False)], ids=str
)
def test_a_tenants_call_is_skipped_only_for_its_own_holder(
    jobs, settings, atomic, holder, is_skipped
):
    settings.SEKALI_MIDDLEWARE = ["tests.lab.tenants.Middleware"]

    @jobs.declare(atomic=atomic)
    @leased("feed", ttl=600, if_held="skip")
    def poll():
        return "polled"

    with tenant("north"):
        row = jobs.call(poll)
    with held_by(holder):
        row = jobs.attempt(row)
    assert (row.state, row.result) == ("done" if is_skipped else "pending", None)
    if not is_skipped:
        jobs.skip_wait()
        assert jobs.attempt(row).result == "polled"


@feature(SKIP)
def test_a_call_that_has_waited_for_another_tenant_is_still_skipped_for_its_own(jobs, settings):
    @jobs.declare()
    @leased("feed", ttl=600, if_held="skip")
    def poll():
        return "polled"

    settings.SEKALI_MIDDLEWARE = ["tests.lab.tenants.Middleware"]
    with tenant(""):  # only the explicit scope names the tenant
        row = jobs.call(poll, using={"scope": "north/imports"})
    with held_by("south"):
        assert jobs.attempt(row).state == "pending"
    jobs.skip_wait()
    with held_by("north"):
        row = jobs.attempt(row)
    assert (row.state, row.result) == ("done", None)


@feature(SKIP)
def test_a_helper_is_not_skipped_for_another_tenant(jobs, settings):
    settings.SEKALI_MIDDLEWARE = ["tests.lab.tenants.Middleware"]

    @leased("feed", ttl=600, if_held="skip")
    def refresh():
        return "refreshed"

    with held_by("north"):
        assert refresh() is None  # outside a tenant, where scope() raises an error
        with tenant("north"):
            assert refresh() is None
        with tenant("south"), pytest.raises(LeaseHeld):
            refresh()


@feature(SKIP)
def test_a_calls_helper_waits_for_another_tenant(jobs, settings, monkeypatch):
    settings.SEKALI_MIDDLEWARE = ["tests.lab.tenants.Middleware"]

    @leased("feed", ttl=600, if_held="skip")
    def refresh():
        return "refreshed"

    @jobs.declare()
    def work():
        return refresh()

    with tenant("north"):
        row = jobs.call(work)
    with held_by("south") as may_end:
        monkeypatch.setattr(Acquirer, "_wait", lambda *_: may_end.set())
        assert jobs.attempt(row).result == "refreshed"


@contextmanager
def held_by(name):
    """Another thread runs a function of this tenant under the lease."""
    has_begun, may_end = threading.Event(), threading.Event()

    @tenant(name)
    @leased("feed", ttl=600)
    def hold():
        has_begun.set()
        may_end.wait(PATIENCE)

    with ThreadPoolExecutor() as pool:
        holder = pool.submit(hold)
        try:
            assert has_begun.wait(PATIENCE)
            yield may_end
        finally:
            may_end.set()
        holder.result()
