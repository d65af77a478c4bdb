"""The client of the supplier, with the sandbox."""

import threading
from contextlib import suppress
from itertools import count
from urllib.parse import quote

import pytest
from pytest_django import Settings

from inventory import supplier
from tests.lab.services import Lab
from tests.lab.time_limit import interrupted_after
from tests.lab.waiting import wait_until
from tests.sandbox.process import SandboxProcess

pytestmark = pytest.mark.slow


@pytest.fixture
def sandbox(shared_sandbox: SandboxProcess, settings: Settings) -> SandboxProcess:
    """The supplier that the client calls, without faults."""
    settings.SUPPLIER_URL = shared_sandbox.supplier_url
    settings.SUPPLIER_TIMEOUT = 60
    shared_sandbox.reset()
    return shared_sandbox


def put(sandbox: SandboxProcess, user: str, revision: int, items: dict[str, int]) -> None:
    listed = [{"sku": sku, "quantity": quantity} for sku, quantity in items.items()]
    body = {"revision": revision, "items": listed}
    segment = quote(user, safe="").replace(".", "%2E")
    sandbox.http.put(f"/supplier/users/{segment}", json=body).raise_for_status()


def test_a_snapshot_is_fetched(sandbox: SandboxProcess) -> None:
    assert supplier.fetch("9") == supplier.Snapshot(1, {"sku-1": 1, "sku-scarce": 1})
    put(sandbox, "9", 12, {"sku-1": 7})
    assert supplier.fetch("9") == supplier.Snapshot(12, {"sku-1": 7})
    put(sandbox, "9", 13, {})
    assert supplier.fetch("9") == supplier.Snapshot(13, {})


def test_all_pages_are_combined(sandbox: SandboxProcess) -> None:
    items = {f"sku-{number}": number for number in range(2 * supplier.PAGE_SIZE + 1)}
    put(sandbox, "2", 3, items)
    assert supplier.fetch("2") == supplier.Snapshot(3, items)
    assert sandbox.supplier_calls() == 3


def test_two_snapshots_are_never_mixed(sandbox: SandboxProcess) -> None:
    """Each fetch returns one revision or fails."""
    ended = threading.Event()
    skus = [f"sku-{number}" for number in range(supplier.PAGE_SIZE + 10)]

    def replace_again_and_again() -> None:
        for revision in count(1):
            put(sandbox, "3", revision, dict.fromkeys(skus, revision))
            if ended.wait(0.03 + revision / 1000):  # at last, long enough for the slowest fetch
                return

    def fetch():
        with suppress(supplier.SnapshotChanging):
            snapshot = supplier.fetch("3")
            assert set(snapshot.items.values()) == {snapshot.revision}
            return True
        return False

    put(sandbox, "3", 0, dict.fromkeys(skus, 0))
    writer = threading.Thread(target=replace_again_and_again)
    writer.start()
    try:
        for _ in range(40):
            fetch()
        wait_until(fetch)
    finally:
        ended.set()
        writer.join()


@pytest.mark.parametrize("user", ["a/../b?c=d#e", "zoë@example.org", "%2F", "..", "."])
def test_a_user_name_may_contain_any_character(sandbox: SandboxProcess, user: str) -> None:
    """A name with a slash does not return the items of another user."""
    put(sandbox, user, 21, {"sku-1": 3})
    assert supplier.fetch(user) == supplier.Snapshot(21, {"sku-1": 3})


@pytest.mark.parametrize("mode", ["error", "drop_reply"])
def test_a_failing_supplier_is_unavailable(sandbox: SandboxProcess, mode: str) -> None:
    sandbox.faults(supplier={"mode": mode, "count": 1})
    with pytest.raises(supplier.SupplierUnavailable):
        supplier.fetch("1")
    assert supplier.fetch("7").revision == 1


def test_a_refusal_is_a_business_answer(sandbox: SandboxProcess) -> None:
    """Another try would not change it."""
    sandbox.faults(supplier={"mode": "decline"})
    with pytest.raises(supplier.SupplierRefused, match="403"):
        supplier.fetch("1")


def test_a_slow_supplier_is_unavailable(sandbox: SandboxProcess, settings: Settings) -> None:
    settings.SUPPLIER_TIMEOUT = 0.4
    sandbox.faults(supplier={"mode": "slow", "delay_s": 600})
    with pytest.raises(supplier.SupplierUnavailable):
        supplier.fetch("1")


def test_a_supplier_that_does_not_run_is_unavailable(lab: Lab, settings: Settings) -> None:
    for url in (f"http://127.0.0.1:{lab.port()}", "", "http://"):
        settings.SUPPLIER_URL = url
        with pytest.raises(supplier.SupplierUnavailable, match="No response"):
            supplier.fetch("1")


def test_a_time_limit_passes_through_the_fetch(sandbox: SandboxProcess) -> None:
    sandbox.faults(supplier={"mode": "slow", "delay_s": 600})
    with interrupted_after(0.3):
        supplier.fetch("1")
    sandbox.faults()
    assert supplier.fetch("7").revision == 1


def test_a_restarted_supplier_is_reached_again(sandbox: SandboxProcess) -> None:
    """The client replaces the connection to a killed process."""
    put(sandbox, "4", 5, {"sku-1": 2})
    assert supplier.fetch("4").revision == 5
    sandbox.process.kill()
    with pytest.raises(supplier.SupplierUnavailable):
        supplier.fetch("4")
    sandbox.process.start()
    assert wait_until(lambda: supplier.fetch("4")).revision == 5
