"""A call is done despite a lost lease only if nobody else has held that lease meanwhile."""

from functools import partial

import pytest

from locks import Lease, LeaseLost, leased
from locks.leases import blocks, borrowing
from locks.leases import jobs as running
from locks.leases.backends.selection import backend_for
from locks.leases.backends.valkey import keys
from locks.leases.backends.valkey.backend import ValkeyBackend
from locks.leases.lease_state import LeaseState
from locks.models import LeaseRow
from operations.running.attempts.heartbeat import Heartbeat
from operations.store.controls.interrupted_calls import DESPITE_LOST_LEASE, marks_of
from tests.contract import feature
from tests.contract.job_declarations import both
from tests.contract.lease_features import COVERS, held
from tests.lab.idempotent_site import elsewhere
from tests.lab.leases import pass_time, proxy
from tests.lab.spare_servers import spare
from tests.lab.waiting import wait_until
from tests.locks.leases.holding import take_away, unavailable

pytestmark = pytest.mark.slow

__all__ = ["pass_time", "proxy", "spare"]

DONE, DEAD = ("done", DESPITE_LOST_LEASE), ("dead", "LeaseLost")


@pytest.fixture
def ending_after(jobs, settings):
    """Runs a ``@leased`` call during which these events happen."""
    settings.SEKALI_LEASE_TTL = 600

    def run(*events, listed=(), **options):
        @jobs.declare(atomic=False, **options, **both(max_retries=0, autoretry_for=listed))
        @leased("a", ttl=600)
        def credit():
            for event in events:
                event()

        row = jobs.attempt(jobs.call(credit))
        return row.state, marks_of([row]).get(row.pk) or row.history.get().error_type

    return run


def visit(key="a"):
    lease = Lease(key, ttl=600, fenced=False)
    assert elsewhere(lambda: lease.acquire() and lease.release())


def renew():
    borrowing.notice_loss(blocks.enclosing("a", backend_for(None)))


def replace():
    """Wait until the heartbeat has taken the resource's lease again."""
    job = running.current.get()
    lost = job.resource_lease
    borrowing.notice_loss(lost._state)
    wait_until(lambda: job.resource_lease is not lost)


@feature(COVERS)
@pytest.mark.parametrize("backend", [pytest.param("valkey", marks=pytest.mark.quick), "postgres"])
@pytest.mark.parametrize(("key", "ending"), [("a", DEAD), ("b", DONE)])
def test_a_holder_that_has_left_counts(ending_after, settings, locks, backend, key, ending):
    settings.SEKALI_LOCKS_BACKEND = backend
    lose = locks.flush if backend == "valkey" else take_away
    visit()
    assert (ending_after(lose, lambda: visit(key)), held()) == (ending, [])


@feature(COVERS)
def test_without_the_record_that_holder_goes_unnoticed(ending_after, monkeypatch):
    monkeypatch.setattr(LeaseState, "had_other_holder", lambda *_: False)
    assert ending_after(take_away, visit) == DONE


@feature(COVERS)
@pytest.mark.parametrize(
    ("events", "ending"),
    [
        ([visit], DEAD),
        ([replace], DONE),
        ([visit, replace], DEAD),
        ([replace, take_away], DONE),
        ([replace, take_away, visit], DEAD),
        ([visit, replace, take_away, replace], DEAD),
    ],
)
def test_a_shared_lease_is_judged_through_its_replacements(ending_after, events, ending):
    assert (ending_after(take_away, *events, resource="a"), held()) == (ending, [])


@feature(COVERS)
@pytest.mark.parametrize(("is_renewed", "ending"), [(True, DONE), (False, DEAD)])
def test_the_record_must_reach_the_last_renewal(ending_after, locks, pass_time, is_renewed, ending):
    def lease_many_keys():
        seconds, microseconds = client.time()
        client.zadd(keys.GRANTS, dict.fromkeys(range(9_999), seconds + microseconds / 1e6))
        visit("b")
        if is_renewed:
            pass_time(150)
            renew()

    with locks.client() as client:
        assert ending_after(lease_many_keys, take_away) == ending
        assert client.zcard(keys.GRANTS) == 10_000


@feature(COVERS)
@pytest.mark.parametrize(("events", "ending"), [([], DONE), ([visit], DEAD)])
def test_a_lost_reply_changes_no_verdict(ending_after, proxy, events, ending):
    def lose_reply():
        proxy.reset_after(keys.GRANTS.encode())

    assert (ending_after(take_away, *events, lose_reply), held()) == (ending, [])


@feature(COVERS)
def test_a_loss_is_an_error_while_the_store_is_down(ending_after, locks):
    assert ending_after(take_away, renew, locks.kill) == DEAD


@feature(COVERS)
@pytest.mark.parametrize(("events", "ending"), [([], DONE), ([visit], DEAD)])
def test_replacing_a_deleted_row_counts_as_no_holder(ending_after, settings, events, ending):
    settings.SEKALI_LOCKS_BACKEND = "postgres"
    assert ending_after(LeaseRow.objects.all().delete, *events) == ending


@pytest.fixture
def events(locks, pass_time, monkeypatch):
    """Turns words into the events around an expiry."""
    snapshot = []

    def save():
        with locks.client() as client:
            snapshot.append(client.dump(keys.GRANTS))

    def restore():
        with locks.client() as client:
            client.restore(keys.GRANTS, 0, snapshot[0], replace=True)

    known = {
        "expire": lambda: pass_time(700),
        "expire-here": lambda: pass_time(594),  # the store keeps the lease for six more seconds
        "visit": visit,
        "hold": lambda: elsewhere(Lease("a", ttl=600).acquire),
        "flush": locks.flush,
        "prune": lambda: LeaseRow.objects.all().delete(),
        "save": save,
        "restore": restore,
        "replace": replace,
        "outage": lambda: monkeypatch.setattr(ValkeyBackend, "release", unavailable),
    }
    return lambda words: [known[word] for word in words.split()]


@feature(COVERS)
@pytest.mark.parametrize(
    ("backend", "words", "ending"),
    [
        pytest.param("valkey", "expire", DONE, marks=pytest.mark.quick),
        ("valkey", "expire visit", DEAD),
        ("valkey", "expire hold", DEAD),
        ("valkey", "expire flush", DEAD),
        ("valkey", "expire outage", DEAD),
        ("postgres", "expire", DONE),
        ("postgres", "expire-here", DONE),
        ("postgres", "expire visit", DEAD),
        ("postgres", "expire prune", DEAD),
    ],
)
def test_an_expired_lease_needs_the_stores_proof(
    ending_after, events, settings, backend, words, ending
):
    settings.SEKALI_LOCKS_BACKEND = backend
    assert ending_after(*events(words)) == ending
    assert held() == (["a"] if "hold" in words else [])


@feature(COVERS)
@pytest.mark.parametrize(("words", "ending"), [("expire-here", DONE), ("expire", DEAD)])
def test_a_store_without_records_must_still_have_the_lease(
    ending_after, events, settings, words, ending
):
    settings.SEKALI_LOCKS_URL = "memory://"
    assert ending_after(*events(words)) == ending


@feature(COVERS)
def test_a_record_from_before_the_calls_grant_proves_nothing(ending_after, events):
    for event in events("visit save"):
        event()
    assert ending_after(*events("expire visit restore")) == DEAD


@feature(COVERS)
@pytest.mark.parametrize(
    ("words", "ending"),
    [
        ("expire", DONE),
        ("expire-here", DONE),
        ("expire replace", DONE),
        ("expire-here replace", DONE),
        ("expire-here replace expire", DONE),
        ("expire visit replace", DEAD),
        ("expire flush replace", DEAD),
        ("expire replace expire flush", DEAD),
    ],
)
def test_an_expired_resource_needs_the_same_proof(ending_after, events, monkeypatch, words, ending):
    # Let the heartbeat replace the lease only when the events say so.
    may_replace, tend = [], Heartbeat.tend
    monkeypatch.setattr(Heartbeat, "tend", lambda it: may_replace and may_replace.pop()(it))

    def replace_now():
        may_replace.append(tend)
        replace()

    happening = [replace_now if each is replace else each for each in events(words)]
    assert (ending_after(*happening, resource="a"), held()) == (ending, [])


@feature(COVERS)
@pytest.mark.parametrize(("words", "ending"), [("expire", DONE), ("expire visit", DEAD)])
def test_a_listed_error_is_not_raised_for_a_harmless_expiry(ending_after, events, words, ending):
    assert ending_after(*events(words), listed=(LeaseLost,)) == ending


@feature(COVERS)
def test_a_function_that_can_use_its_fence_never_outlasts_an_expiry(jobs, pass_time):
    @jobs.declare(atomic=False, **both(max_retries=0))
    @leased("a", ttl=600)
    def write(*, lease):
        pass_time(700)

    assert jobs.attempt(jobs.call(write)).history.get().error_type == "LeaseLost"


@feature(COVERS)
@pytest.mark.parametrize("words", ["expire visit", "expire outage"])
def test_a_listed_error_repeats_the_call(jobs, events, words):
    @jobs.declare(atomic=False, **both(max_retries=1, autoretry_for=(LeaseLost,)))
    @leased("a", ttl=600)
    def credit():
        for event in events(words):
            event()

    row = jobs.attempt(jobs.call(credit))
    assert (row.state, row.history.get().error_type) == ("pending", "LeaseLost")


@feature(COVERS)
@pytest.mark.parametrize(
    ("has_info", "words", "ending"),
    [
        (True, "expire save", DONE),
        (True, "expire save visit restart", DEAD),
        (True, "delete save restart", DONE),
        (False, "expire save", DONE),
        # The documented limit, which also shows that the snapshot hides the other holder.
        (False, "expire save visit restart", DONE),
    ],
)
def test_after_an_expiry_only_the_granting_servers_record_counts(
    ending_after, spare, settings, pass_time, has_info, words, ending
):
    server = spare("leases", **({} if has_info else {"rename_command": 'INFO ""'}))
    settings.SEKALI_LOCKS_URL = server.url

    def run(*command):
        with server.client() as client:
            client.execute_command(*command)

    delete = partial(run, "DEL", keys.lease("a"))
    known = {
        "expire": [partial(pass_time, 700), delete],
        "delete": [delete],
        "save": [partial(run, "SAVE")],
        "visit": [visit],
        "restart": [server.kill, server.start],
    }
    assert ending_after(*(event for word in words.split() for event in known[word])) == ending
