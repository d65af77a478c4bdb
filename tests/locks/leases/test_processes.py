"""Holders in other processes that are paused, killed, blocked or forked."""

from collections.abc import Callable

import pytest

from locks import Lease
from locks.leases.backends.valkey.server import server_for
from locks.leases.metrics import totals
from tests.lab.leases import wake_the_renewal_thread
from tests.lab.proxy import Proxy
from tests.lab.services import ValkeyServer
from tests.lab.waiting import wait_until
from tests.locks.leases.holder_process import HolderProcess, in_a_child

pytestmark = pytest.mark.slow

StartHolder = Callable[[], HolderProcess]


def test_a_process_paused_for_longer_than_its_ttl_knows_that_it_lost_the_lease(
    holder: StartHolder,
) -> None:
    process = holder()
    assert process.ask("enter", key="a", ttl=2) is None
    process.stop()
    successor = Lease("a", ttl=60, owner="successor")
    wait_until(successor.acquire)
    process.cont()
    assert process.ask("lost") is True
    assert process.ask("renew") == "LeaseLost"
    assert process.ask("exit") == "LeaseLost"
    successor.renew()


def test_a_process_paused_between_request_and_answer_does_not_hold_the_lease(
    proxy: Proxy, locks: ValkeyServer
) -> None:
    """The answer says that the lease was granted, but it has expired before the process reads
    it.
    """
    with HolderProcess(proxy.url, timeout=10) as process, locks.client() as client:
        process.ask("acquire", key="warm", ttl=60)
        for _ in range(2):  # on a busy machine it tries again before it is paused
            proxy.keep_reply(b"locks:lease:a")
        process.tell("acquire", key="a", ttl=6)
        wait_until(lambda: client.exists("locks:lease:a"))
        process.stop()
        proxy.heal()
        successor = Lease("a", ttl=20, owner="successor")
        wait_until(successor.acquire)
        process.cont()
        assert process.answer() == "LeaseUnavailable"
        assert process.ask("remaining") == 0
        assert process.ask("release") is False
        successor.renew()


def test_a_process_whose_interpreter_was_blocked_for_too_long_knows_that_it_lost_the_lease(
    holder: StartHolder,
) -> None:
    """Python-redis-lock loses a lease this way without notice."""
    process = holder()
    process.ask("enter", key="a", ttl=2)
    process.ask("hold the gil", seconds=2.2)
    assert process.ask("lost") is True
    assert process.ask("exit") == "LeaseLost"


def test_a_process_whose_interpreter_was_blocked_for_less_keeps_the_lease(
    holder: StartHolder,
) -> None:
    process = holder()
    process.ask("enter", key="a", ttl=6)
    for _ in range(3):
        process.ask("hold the gil", seconds=2.1)
        assert process.ask("lost") is False
        # A renewal needs the interpreter several times, which the next round would prevent.
        wait_until(lambda: process.ask("remaining") > 4)
    assert process.ask("exit") is None


def test_a_killed_holder_blocks_others_for_its_ttl_at_most(holder: StartHolder) -> None:
    process = holder()
    process.ask("enter", key="a", ttl=2)
    process.kill()
    assert Lease("a", ttl=60, owner="me", wait=60).acquire()


@pytest.mark.req("D1")
def test_a_forked_child_does_not_hold_the_leases_of_its_parent(holder: StartHolder) -> None:
    """With redis-py, a release in the child deletes the lock of the parent."""
    process = holder()
    process.ask("enter", key="a", ttl=60)
    assert process.ask("fork and release") == "False"
    assert process.ask("lost") is False
    assert process.ask("renew") is None
    assert not Lease("a", ttl=60, owner="me").acquire()
    assert process.ask("exit") is None


@pytest.mark.parametrize(
    ("action", "said"),
    [
        ("renew", "LeaseLost"),
        ("check", "LeaseLost"),
        ("remaining", "0.0"),
        ("acquire", "False"),
    ],
)
def test_a_forked_child_knows_that_it_does_not_hold_the_lease(
    locks: ValkeyServer, action: str, said: str
) -> None:
    lease = Lease("a", ttl=60, fenced=False)
    assert lease.acquire()
    assert in_a_child(getattr(lease, action)) == said
    assert lease.held
    lease.renew()
    assert lease.release()


def test_a_forked_child_does_not_inherit_a_named_owner(locks: ValkeyServer) -> None:
    lease = Lease("a", ttl=60, owner="operation:1")
    lease.acquire()
    assert in_a_child(lease.acquire) == "LeaseError"


def test_two_children_that_use_a_lease_object_of_their_parent_are_two_owners(
    locks: ValkeyServer,
) -> None:
    """For example an object that a module created before the fork."""
    prepared = Lease("a", ttl=60, fenced=False)
    assert [in_a_child(prepared.acquire), in_a_child(prepared.acquire)] == ["True", "False"]


def test_a_forked_child_does_not_use_the_connections_of_its_parent(locks: ValkeyServer) -> None:

    def connection_number() -> int:
        return int(server_for().call("CLIENT", "ID"))

    mine = connection_number()
    assert in_a_child(connection_number) != str(mine)
    assert connection_number() == mine


def test_a_forked_child_has_its_own_renewal_thread(locks: ValkeyServer, pass_time) -> None:
    def is_renewed(lease: Lease) -> bool:
        pass_time(0.5 * lease.ttl)
        wake_the_renewal_thread()
        wait_until(lambda: lease.remaining() > 0.8 * lease.ttl)
        return lease.held

    def hold_another() -> bool:
        with Lease("b", ttl=600, owner="child") as lease:
            return is_renewed(lease)

    # The time that passes in the child also ages this lease in the store.
    with Lease("a", ttl=6000, owner="parent") as lease:
        assert in_a_child(hold_another) == "True"
        assert is_renewed(lease)


def test_a_forked_child_does_not_send_the_counts_of_its_parent(locks: ValkeyServer) -> None:
    Lease("a", ttl=60, owner="me").acquire()

    def acquire_and_release() -> bool:
        lease = Lease("b", ttl=60, owner="child")
        return lease.acquire() and lease.release()

    assert in_a_child(acquire_and_release) == "True"
    # The child has sent its own count. The count of the parent is still unsent.
    assert totals() == {"acquired": 2}
