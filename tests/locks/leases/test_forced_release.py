"""Release of a lease by an operator."""

import pytest
from django.core.management import CommandError

from locks import Lease, LeaseLost
from locks.leases import forced_release
from locks.leases.backends.interface import HeldLease
from locks.leases.forced_release import Guard, LeaseInUse, force_release, register_guard
from tests.lab.services import ValkeyServer
from tests.locks.command_output import output_of


@pytest.fixture(autouse=True)
def _no_audit_log(monkeypatch: pytest.MonkeyPatch) -> None:
    """These tests commit to a shared database, from which no audit entry can be deleted."""
    monkeypatch.setattr(forced_release, "record", None)


def logged(caplog: pytest.LogCaptureFixture, event: str) -> dict[str, object]:
    """The fields of the only log line with this event."""
    (record,) = [record for record in caplog.records if record.msg == event]
    return vars(record)


def test_the_command_releases_a_lease_and_logs_the_reason(
    store: str, caplog: pytest.LogCaptureFixture
) -> None:
    lease = Lease("a", ttl=60, owner="me")
    lease.acquire()
    output = output_of("leases", "--release", "a", "--reason", "host is gone")
    assert output.startswith("Released a")
    event = logged(caplog, "lease_released_by_force")
    assert (event["resource"], event["owner"], event["reason"]) == ("a", "me", "host is gone")
    with pytest.raises(LeaseLost):
        lease.renew()
    assert Lease("a", ttl=60).acquire()


def test_a_forced_release_needs_a_reason(locks: ValkeyServer) -> None:
    lease = Lease("a", ttl=60, owner="me")
    lease.acquire()
    with pytest.raises(CommandError, match="reason"):
        output_of("leases", "--release", "a", "--reason", " ")
    lease.renew()


def test_the_command_says_that_nobody_holds_the_lease(locks: ValkeyServer) -> None:
    assert force_release("a", by="op", reason="trying") is None
    assert "Nobody holds a" in output_of("leases", "--release", "a", "--reason", "trying")


def test_a_guard_can_refuse(store: str, caplog: pytest.LogCaptureFixture) -> None:

    @register_guard
    def running(lease: HeldLease) -> str | None:
        return "operation 7 is running" if lease.owner.startswith("operation-7") else None

    guarded, free = Lease("a", ttl=60, owner="operation-7:1"), Lease("b", ttl=60, owner="x")
    guarded.acquire()
    free.acquire()
    with pytest.raises(LeaseInUse, match="operation 7 is running"):
        force_release("a", by="op", reason="impatient")
    assert logged(caplog, "forced_release_refused")["reason"] == "impatient"
    guarded.renew()
    assert force_release("b", by="op", reason="stuck")


def test_only_the_holder_that_the_guards_have_seen_loses_the_lease(
    locks: ValkeyServer, guards: list[Guard]
) -> None:
    old, new = Lease("a", ttl=60, owner="old"), Lease("a", ttl=60, owner="new")
    old.acquire()

    def change_the_holder(_lease: HeldLease) -> str | None:
        old.release()
        new.acquire()
        return None

    guards.append(change_the_holder)
    assert force_release("a", by="op", reason="stuck") is None
    new.renew()
