"""The sync of a user's inventory. The test's own process makes each attempt."""

import uuid
from contextlib import closing

import pytest
from django.db import OperationalError, connection, transaction
from pytest_django import Settings

from inventory.supplier_dependency import fetch_snapshot
from inventory.user_inventory import (
    UserInventory,
    grant,
    inventory_version,
    lock_inventory_version,
    read_inventory,
)
from operations import UnusableAnswer, testing
from operations.models import DeadLetter, Operation
from sekali.conf import conf
from tests.inventory.syncing import USER, request, sync, tell
from tests.lab.accepting import owner
from tests.lab.crash import Crash
from tests.lab.processes import Stack
from tests.lab.waiting import wait_until
from tests.sandbox.canned import Canned, canned_server
from tests.sandbox.process import SandboxProcess

pytestmark = pytest.mark.slow


def error_code(operation: Operation) -> object:
    return None if operation.error is None else operation.error["code"]


@pytest.mark.quick
def test_the_snapshot_of_the_supplier_becomes_the_inventory(supplier: SandboxProcess) -> None:
    """The supplier identifies the user by name; it may return items not sold here."""
    tell(supplier, 7, {"sku-1": 2, "unheard-of": 3, "none": 0})

    operation = sync()

    assert operation.state == "done"
    assert operation.result == {"revision": 7, "applied": True, "items": 3}
    assert read_inventory(owner(USER)) == UserInventory(7, 1, {"sku-1": 2, "unheard-of": 3})
    assert supplier.supplier_calls() == 1


@pytest.mark.quick
def test_a_crash_before_the_commit_applies_the_snapshot_once(supplier: SandboxProcess) -> None:
    tell(supplier, 7, {"sku-1": 2})
    request()

    testing.drain(crash=True)

    assert supplier.supplier_calls() == 2
    assert read_inventory(owner(USER)) == UserInventory(7, 1, {"sku-1": 2})


@pytest.mark.parametrize("revision", [6, 7])
def test_a_snapshot_that_is_not_newer_is_not_applied(
    supplier: SandboxProcess, revision: int
) -> None:
    """The operation is done and its result says so."""
    tell(supplier, 7, {"sku-1": 2})
    sync()
    tell(supplier, revision, {"sku-1": 9})

    operation = sync()

    assert operation.result == {"revision": revision, "applied": False, "items": 1}
    assert read_inventory(owner(USER)) == UserInventory(7, 1, {"sku-1": 2})


def test_a_newer_snapshot_keeps_what_was_bought(supplier: SandboxProcess) -> None:
    tell(supplier, 7, {"sku-1": 2})
    sync()
    grant(owner(USER), "sku-1", 5, operation=uuid.uuid4())
    tell(supplier, 8, {"sku-2": 1})

    assert sync().state == "done"

    assert read_inventory(owner(USER)) == UserInventory(8, 3, {"sku-1": 5, "sku-2": 1})


@pytest.mark.quick
def test_a_failed_call_of_the_supplier_is_retried(supplier: SandboxProcess) -> None:
    supplier.faults(supplier={"mode": "error", "count": 1})

    assert (sync().state, supplier.supplier_calls()) == ("done", 2)


def test_a_supplier_that_keeps_failing_causes_a_dead_letter(supplier: SandboxProcess) -> None:
    supplier.faults(supplier={"mode": "drop_reply"})

    letter = DeadLetter.objects.get(operation=sync())

    assert supplier.supplier_calls() == 4
    assert (letter.category, letter.dependency) == ("dependency", "supplier")
    assert inventory_version(owner(USER)) == 0


def test_broken_data_of_one_user_says_nothing_about_the_supplier(
    supplier: SandboxProcess, settings: Settings
) -> None:
    """It is dead at once, and the circuit breaker stays closed for everybody else."""
    broken = Canned(body=b'{"revision": 1, "items": [{"sku": "a", "quantity": "many"}]}')
    with canned_server(broken) as server:
        settings.SUPPLIER_URL = server.url
        letter = DeadLetter.objects.get(operation=sync())
        assert len(server.seen) == 1
        for _ in range(conf.SEKALI_BREAKER_MINIMUM):  # not in drain(), which disables breakers
            with pytest.raises(UnusableAnswer):
                fetch_snapshot(owner(USER))
    assert (letter.category, letter.dependency) == ("data", "supplier")
    assert "Page 1, line 1: the quantity of a" in letter.message

    settings.SUPPLIER_URL = supplier.supplier_url
    tell(supplier, 7, {"sku-1": 2})
    assert fetch_snapshot(owner(USER)).revision == 7


def test_a_refusal_of_the_supplier_is_not_retried(supplier: SandboxProcess) -> None:
    supplier.faults(supplier={"mode": "decline"})

    operation = sync()

    assert (operation.state, operation.attempts) == ("failed", 1)
    assert error_code(operation) == "supplier_refused"


@pytest.mark.parametrize(("versions", "state"), [([1], "done"), ([0, 2], "failed")])
def test_an_inventory_that_changed_before_the_attempt_is_not_synced(
    supplier: SandboxProcess, versions: list[int], state: str
) -> None:
    tell(supplier, 7, {"sku-1": 2})
    sync()
    tell(supplier, 8, {"sku-1": 3})

    operation = sync(versions)

    assert operation.state == state
    if state == "failed":
        assert error_code(operation) == "precondition_failed"
        assert read_inventory(owner(USER)) == UserInventory(7, 1, {"sku-1": 2})


def test_a_client_may_expect_an_empty_inventory(supplier: SandboxProcess) -> None:
    """As version 0; the second sync then finds another version."""
    assert [sync([0]).state for _ in range(2)] == ["done", "failed"]

    assert inventory_version(owner(USER)) == 1


def test_a_compared_version_holds_until_the_commit(supplier: SandboxProcess) -> None:
    sync()
    change = "UPDATE inventory_inventory SET version = version + 1"
    with closing(connection.copy()) as other, other.cursor() as cursor:
        cursor.execute("SET lock_timeout = '100ms'")
        with transaction.atomic():
            assert lock_inventory_version(owner(USER)) == 1
            with pytest.raises(OperationalError, match="lock timeout"):
                cursor.execute(change)
        cursor.execute(change)


@pytest.mark.req("G1")
@pytest.mark.short_timeouts
def test_a_worker_dies_during_a_sync(stack: Stack) -> None:
    """Its child or all of it; the snapshot is applied once."""
    crash = Crash(stack)
    stack.start(apis=0, workers=0)
    worker = stack.add_celery_worker("--concurrency=3")
    for what in ("kill", "kill-parent"):
        crash.arm("sync.fetched", what)
        id = request().pk
        crash.wait("sync.fetched")
        if what == "kill-parent":
            wait_until(lambda: not worker.is_running, message="the worker was to die")
            worker.discard()
            worker.start()
        wait_until(Operation.objects.filter(pk=id, state="done").exists)
    assert read_inventory(owner(USER)) == UserInventory(1, 1, {"sku-1": 1, "sku-scarce": 1})
