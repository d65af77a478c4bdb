"""The sync of a user's inventory. The test's own process makes each attempt."""

import uuid

import pytest
from pytest_django import Settings

from inventory.supplier import Snapshot
from inventory.user_inventory import (
    UserInventory,
    apply_snapshot,
    grant,
    inventory_version,
    read_inventory,
)
from operations import testing
from operations.models import DeadLetter, Operation
from operations.running.attempts import DeliveryOutcome
from sekali.conf import conf
from tests.inventory.syncing import KIND, USER, attempt, request, sync, tell
from tests.lab.accepting import accept, owner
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
    id = request()

    assert [attempt(id), attempt(id)] == [DeliveryOutcome.RETRY, DeliveryOutcome.DONE]


def test_a_supplier_that_keeps_failing_causes_a_dead_letter(supplier: SandboxProcess) -> None:
    supplier.faults(supplier={"mode": "drop_reply"})
    id = request()

    assert [attempt(id) for _ in range(5)] == [DeliveryOutcome.RETRY] * 4 + [DeliveryOutcome.DEAD]

    letter = DeadLetter.objects.get(operation_id=id)
    assert (letter.category, letter.dependency) == ("dependency", "supplier")
    assert inventory_version(owner(USER)) == 0


def test_broken_data_of_one_user_says_nothing_about_the_supplier(
    supplier: SandboxProcess, settings: Settings
) -> None:
    """It is dead at once, and the circuit breaker stays closed for everybody else."""
    broken = Canned(body=b'{"revision": 1, "items": [{"sku": "a", "quantity": "many"}]}')
    with canned_server(broken) as server:
        settings.SUPPLIER_URL = server.url
        ids = [request() for _ in range(conf.SEKALI_BREAKER_MINIMUM + 1)]
        assert {attempt(id) for id in ids} == {DeliveryOutcome.DEAD}
    letter = DeadLetter.objects.filter(operation_id=ids[0]).get()
    assert (letter.category, letter.dependency) == ("data", "supplier")
    assert "Page 1, line 1: the quantity of a" in letter.message

    settings.SUPPLIER_URL = supplier.supplier_url
    assert sync().state == "done"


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
    id = request(precondition={"versions": versions})

    attempt(id)

    operation = Operation.objects.get(pk=id)
    assert operation.state == state
    if state == "failed":
        assert error_code(operation) == "precondition_failed"
        assert read_inventory(owner(USER)) == UserInventory(7, 1, {"sku-1": 2})


def test_a_client_may_expect_an_empty_inventory(supplier: SandboxProcess) -> None:
    """As version 0; the second sync then finds another version."""
    first, second = (request(precondition={"versions": [0]}) for _ in range(2))

    assert [attempt(first), attempt(second)] == [DeliveryOutcome.DONE, DeliveryOutcome.REFUSED]

    assert inventory_version(owner(USER)) == 1


def test_a_sync_changes_nothing_after_a_newer_claim(
    supplier: SandboxProcess,
) -> None:
    """Even with a newer revision."""
    tell(supplier, 7, {"sku-1": 2})
    apply_snapshot(owner(USER), Snapshot(3, {"sku-2": 1}), epoch=2**40)

    operation = sync()

    assert operation.result == {"revision": 7, "applied": False, "items": 1}
    assert read_inventory(owner(USER)) == UserInventory(3, 1, {"sku-2": 1})


@pytest.mark.req("G1")
@pytest.mark.short_timeouts
def test_a_worker_dies_during_a_sync(stack: Stack) -> None:
    """Its child or all of it; the snapshot is applied once."""
    crash = Crash(stack)
    stack.start(apis=0, workers=0)
    worker = stack.add_worker(concurrency=3)
    for number, what in enumerate(("kill", "kill-parent"), start=1):
        crash.arm("sync.fetched", what)
        id = accept(KIND, user=owner(USER), key=f"k{number}")
        crash.wait("sync.fetched")
        if what == "kill-parent":
            wait_until(lambda: not worker.is_running, message="the worker was to die")
            worker.discard()
            worker.start()
        wait_until(Operation.objects.filter(pk=id, state="done").exists, timeout=40)
    assert read_inventory(owner(USER)) == UserInventory(1, 1, {"sku-1": 1, "sku-scarce": 1})
