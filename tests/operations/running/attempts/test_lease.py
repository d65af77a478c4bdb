"""The lease of an attempt: other code may hold it, and the lease server may lose it."""

import threading

import pytest

from locks import Lease, LeaseLost
from locks.leases.backends.selection import backend_for
from locks.leases.forced_release import LeaseInUse, force_release
from locks.leases.held_leases import held_leases
from locks.models import LeaseRow
from operations import operation
from operations.models import Attempt, DeadLetter
from operations.running.attempts import complete_rescue, publish_woken
from operations.running.attempts.release import lease_owner
from operations.store.claiming import claims
from operations.store.ending import rescue
from operations.store.running.steps import wake
from tests.lab.waiting import wait_until
from tests.operations.running.attempts.running import attempt, failures, sql, write, written
from tests.operations.store.steps import expire

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database", "broker", "locks")]


@pytest.fixture
def work(settings):
    settings.SEKALI_LOCKS_TIMEOUT = 2
    return operation("t.work", resource="r")(write)


def begin(handle):
    """Take claim and lease as a worker would that then hangs."""
    row = claims.claim(handle.id, handle.kind, claimed_by="gone#a", fifo=False)
    assert Lease("r", ttl=600, owner=lease_owner(row.id, row.claimed_by)).acquire()
    return row


@pytest.mark.quick
def test_while_other_code_holds_the_lease_an_operation_waits_uncounted(work, settings):
    settings.SEKALI_PARK_DELAY = 600  # once the first is due again, the second cannot be claimed
    other = Lease("r", ttl=600)
    assert other.acquire()
    kept, cancelled = work.enqueue(), work.enqueue()
    for handle in (kept, cancelled):
        row = attempt(handle)
        assert (row.attempts, row.deferrals, row.epoch) == (0, 1, None)
    assert not Attempt.objects.exists()
    cancelled.cancel()
    assert cancelled.state == "cancelled"
    other.release()
    wake([kept.id])
    assert (attempt(kept).attempts, written()) == (1, ["x"])


def test_a_wait_for_a_lease_outlasts_the_defer_limit(work):
    assert Lease("r", ttl=600).acquire()
    handle = work.enqueue()
    attempt(handle)
    sql("UPDATE operations_operation SET deferred_since = deferred_since - interval '1 day'")
    wake([handle.id])
    assert attempt(handle).state == "pending"
    assert not DeadLetter.objects.exists()


@pytest.mark.parametrize("how", ["kill", "stop"])
def test_while_the_lease_server_is_away_operations_wait_uncounted(work, locks, how):
    getattr(locks, how)()
    handle = work.enqueue()
    assert attempt(operation("t.free")(write).enqueue()).state == "done"
    assert attempt(handle).attempts == 0
    locks.recover()
    locks.flush()
    wait_until(lambda: attempt(handle).state == "done")
    assert attempt(handle).attempts == 1


@pytest.mark.parametrize("backend", ["valkey", "postgres"])
def test_the_lease_of_a_lost_attempt_does_not_hold_up_the_next(work, settings, backend):
    settings.SEKALI_LOCKS_BACKEND = backend
    handle = work.enqueue()
    begin(handle)
    complete_rescue(*rescue.rescue_claims_of("gone"), publish_woken)
    row = attempt(handle)
    assert (row.state, row.losses, row.deferrals) == ("done", 1, 0)
    assert not held_leases(backend)


@pytest.mark.quick
@pytest.mark.req("B4")
def test_with_leases_in_rows_the_heartbeat_needs_no_lease_server(settings, locks):
    @operation("t.long", resource="r", atomic=False)
    def long(claim):
        ends = f"SELECT expires_at FROM {LeaseRow._meta.db_table}"
        first = sql(ends)
        wait_until(lambda: sql(ends) > first)
        return [held.owner.startswith(f"{claim.id}:") for held in held_leases("postgres")]

    settings.SEKALI_LOCKS_BACKEND, settings.SEKALI_LEASE_TTL = "postgres", 2
    locks.kill()
    assert attempt(long.enqueue()).result == [True], failures()


def test_a_flushed_lease_server_does_not_end_an_attempt(settings, locks):
    @operation("t.long", resource="r")
    def long(claim):
        first = claim.lease
        locks.flush()
        wait_until(lambda: claim.lease is not first)
        return Lease("r", ttl=5).acquire()

    settings.SEKALI_LEASE_TTL = 2
    assert attempt(long.enqueue()).result is False
    assert not held_leases("valkey")


@pytest.mark.quick
def test_an_attempt_that_lost_its_lease_to_other_code_is_deferred(locks):
    @operation("t.long", resource="r", atomic=False)
    def long(claim):
        locks.flush()
        assert Lease("r", ttl=600).acquire()
        with pytest.raises(LeaseLost):
            claim.lease.renew()
        wait_until(claim.lost.is_set)
        claim.step("a", write, claim)

    row = attempt(long.enqueue())
    assert (row.state, row.attempts, row.deferrals, written()) == ("pending", 0, 1, [])
    assert row.history.get().is_interruption


def test_a_lease_server_that_does_not_answer_holds_up_no_heartbeat(settings, monkeypatch):
    asked, answer = threading.Event(), threading.Event()

    def silent(_backend, held):
        asked.set()
        answer.wait()
        return [True] * len(held)

    def last_beat():
        return sql("SELECT max(expires_at) FROM operations_heartbeat")

    @operation("t.long", resource="r", atomic=False)
    def long():
        try:
            wait_until(asked.is_set)
            first = wait_until(last_beat)
            wait_until(lambda: last_beat() > first)
        finally:
            answer.set()

    monkeypatch.setattr(type(backend_for(None)), "renew", silent)
    settings.SEKALI_CLAIM_TTL, settings.SEKALI_LEASE_TTL = 0.3, 2
    assert attempt(long.enqueue()).state == "done", failures()


@pytest.mark.req("D4")
def test_the_lease_of_a_running_operation_cannot_be_freed_until_its_claim_expires(work):
    id = begin(work.enqueue()).id
    with pytest.raises(LeaseInUse, match=str(id)):
        force_release("r", by="operator", reason="it looks old")
    expire(id)
    force_release("r", by="operator", reason="its worker is gone")
    assert Lease("r", ttl=600, owner="other code").acquire()
    force_release("r", by="operator", reason="no operation protects it")
    assert Lease("r", ttl=1).acquire()
