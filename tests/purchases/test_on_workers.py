"""Purchases on real workers, which are killed or paused at every point."""

import os
import signal
import uuid

import pytest
from django.utils import timezone

from locks.leases.process_identity import HOST
from operations.engine.broker import get_broker
from operations.engine.broker.messages import queue_name
from operations.models import Attempt, Node, Operation
from operations.store.waiting.messages import Envelope
from purchases.gateway_dependency import PAYMENTS
from purchases.models import Purchase
from purchases.reconciliation.repair_operation import submit_repair
from tests.lab.crash import Crash
from tests.lab.process import Process
from tests.lab.processes import Stack, sekali_worker
from tests.lab.waiting import wait_until
from tests.purchases.market import KIND, PRICE, Market, settle_down
from tests.sandbox.controls import SandboxControls

pytestmark = pytest.mark.slow

#: One retry only, so that a purchase is soon dead.
HASTY = {"SEKALI_RETRY_BACKOFF": "0.1"}
POINTS = (
    "claim.made",
    "lease.acquired",
    "purchase.reserved",
    "purchase.answered",
    "handler.returned",
    "settle.committed",
    "attempt.over",
)


def outcomes(id: uuid.UUID) -> list[str]:
    history = Attempt.objects.filter(operation_id=id).order_by("epoch")
    return list(history.values_list("outcome", flat=True))


@pytest.mark.req("G2")
def test_a_worker_child_dies_at_every_point_of_a_purchase(
    stack: Stack, sandbox: SandboxControls
) -> None:
    """Each time there is one charge and one grant, and the operation is done."""
    crash = Crash(stack)
    # A rescued purchase may reach the point at which the next one should die.
    stack.env["SEKALI_MAX_LOSSES"] = "10"
    stack.start(apis=0, workers=0)
    # Celery needs some seconds to replace a child, so there is one for each point.
    stack.add_worker(concurrency=len(POINTS) + 1)
    market = Market.opened(sandbox)
    ids = []
    for point in POINTS:
        crash.arm(point)
        ids.append(market.order(publish=True))
        crash.wait(point)

    assert settle_down(*ids) == ["done"] * len(POINTS)
    assert sorted(market.ledger()) == sorted((f"{id}:1", PRICE, "succeeded") for id in ids)
    assert market.agrees()


@pytest.mark.release
def test_a_whole_worker_dies_in_the_middle_of_a_purchase(
    stack: Stack, sandbox: SandboxControls
) -> None:
    """As when a host fails. The purchase continues when its claim has expired."""
    crash = Crash(stack)
    stack.start(apis=0)
    market = Market.opened(sandbox)
    for point in ("purchase.reserved", "purchase.answered"):
        crash.arm(point, "kill-parent")
        id = market.order(publish=True)
        crash.wait(point)
        revive(stack.workers[0])
        expire_claim(id)
        assert settle_down(id) == ["done"]
        assert outcomes(id) == ["lost", "done"]
    assert len(market.ledger()) == 2
    assert market.agrees()


@pytest.mark.release
def test_a_worker_that_was_paused_longer_than_its_claim_changes_nothing(
    stack: Stack, sandbox: SandboxControls
) -> None:
    """Before the charge and after it, even if the gateway has forgotten its key."""
    crash = Crash(stack)
    stack.start(apis=0, workers=0)
    worker = stack.add_worker(concurrency=4)
    market = Market.opened(sandbox)
    stopped, ids = [], []
    for point in ("purchase.reserved", "purchase.answered"):
        crash.arm(point, "stop")
        ids.append(market.order(publish=True))
        stopped.append(crash.wait(point))
        expire_claim(ids[-1])
        assert settle_down(ids[-1]) == ["done"]

    sandbox.forget_keys()
    for pid in stopped:
        os.kill(pid, signal.SIGCONT)

    wait_until(
        lambda: len(worker.events("attempt_finished", outcome="lost")) == 2,
        message="they do not go on",
    )
    assert [outcomes(id) for id in ids] == [["lost", "done"]] * 2
    assert sorted(market.ledger()) == sorted((f"{id}:1", PRICE, "succeeded") for id in ids)
    assert market.agrees()


def test_a_paused_worker_cannot_charge_a_discarded_purchase(
    stack: Stack, sandbox: SandboxControls
) -> None:
    """Its PaymentIntent was cancelled in the meantime."""
    stack.env.update(HASTY)
    crash = Crash(stack)
    stack.start(apis=0, workers=0)
    worker = stack.add_worker(concurrency=3)
    market = Market.opened(sandbox)
    crash.arm("purchase.reserved", "stop")
    id = market.order(publish=True)
    stopped = crash.wait("purchase.reserved")
    # No later attempt sends the key.
    sandbox.faults(gateway={"mode": "error", "reads": True})
    expire_claim(id)
    assert settle_down(id) == ["dead"]
    sandbox.faults()

    compensation = market.discard(id)
    assert settle_down(compensation) == ["done"]
    os.kill(stopped, signal.SIGCONT)

    wait_until(
        lambda: worker.events("attempt_finished", outcome="lost"),
        message="it does not go on",
    )
    assert Operation.objects.get(pk=id).state == "cancelled"
    assert market.ledger() == []
    assert market.stock() == (10, 0)
    assert market.agrees()


@pytest.mark.req("B1")
def test_sixty_buyers_and_five_messages_for_each(stack: Stack, sandbox: SandboxControls) -> None:
    """Ten pieces, ten charges, ten grants."""
    stack.start(apis=0, workers=2)
    market = Market.opened(sandbox)
    ids = [market.order() for _ in range(60)]

    get_broker().publish([Envelope(id, KIND) for id in ids for _ in range(5)])

    states = settle_down(*ids)
    assert (states.count("done"), states.count("failed")) == (10, 50)
    assert len(market.ledger()) == 10
    assert market.agrees()
    get_broker().publish([Envelope(id, KIND) for id in ids])
    wait_until(lambda: broker_is_empty(stack), message="messages are left")
    assert market.agrees()


@pytest.mark.release
def test_a_slow_gateway_only_makes_purchases_slow(stack: Stack, sandbox: SandboxControls) -> None:
    """Each needs one attempt, although more children want to call than the bulkhead allows."""
    stack.start(apis=0, workers=0)
    stack.add_worker(concurrency=4)
    market = Market.opened(sandbox)
    sandbox.faults(gateway={"mode": "slow", "delay_s": 0.5, "reads": True})

    ids = [market.order(publish=True) for _ in range(10)]

    assert settle_down(*ids) == ["done"] * len(ids)
    assert not Attempt.objects.filter(outcome="retry").exists()
    assert market.agrees()


def charged_and_dead(stack: Stack, sandbox: SandboxControls) -> tuple[Crash, Market, uuid.UUID]:
    """A purchase whose customer has paid, while no answer of the gateway arrived."""
    stack.env.update(HASTY)
    crash = Crash(stack)
    stack.start(apis=0, workers=0)
    stack.add_worker(concurrency=3)
    market = Market.opened(sandbox)
    sandbox.faults(gateway={"mode": "drop_reply", "reads": True})
    id = market.order(publish=True)
    assert settle_down(id) == ["dead"]
    sandbox.faults()
    return crash, market, id


@pytest.mark.release
def test_a_compensation_survives_the_death_of_its_worker(
    stack: Stack, sandbox: SandboxControls
) -> None:
    """There is one refund."""
    crash, market, id = charged_and_dead(stack, sandbox)
    crash.arm("purchase.compensated")

    compensation = market.discard(id)
    crash.wait("purchase.compensated")

    assert settle_down(compensation) == ["done"]
    assert outcomes(compensation) == ["lost", "done"]
    assert market.ledger() == [(f"{id}:1", PRICE, "refunded")]
    assert market.agrees()


@pytest.mark.release
def test_a_repair_survives_the_death_of_its_worker(stack: Stack, sandbox: SandboxControls) -> None:
    """Of a purchase that ended with a charge and reserved pieces. There is one refund."""
    crash, market, id = charged_and_dead(stack, sandbox)
    Operation.objects.filter(pk=id).update(state="failed")
    crash.arm("repair.refunded")

    repair = submit_repair(id, market.purchase(id).created_at, "", key="repair").operation["id"]
    crash.wait("repair.refunded")

    assert settle_down(repair) == ["done"]
    assert outcomes(repair) == ["lost", "done"]
    assert market.ledger() == [(f"{id}:1", PRICE, "refunded")]
    assert market.agrees()


def expire_claim(id: uuid.UUID) -> None:
    Operation.objects.filter(pk=id, state="running", attempts=1).update(due_at=timezone.now())


def revive(process: Process) -> None:
    """Restart a process that has died, like a supervisor."""
    wait_until(lambda: not process.is_running, message=f"{process.name} was to die")
    process.discard()
    process.start()


def broker_is_empty(stack: Stack) -> bool:
    with stack.lab.broker.client() as client:
        return not client.llen(queue_name(KIND)) and not stack.lab.broker.unacknowledged()


@pytest.mark.release
def test_purchases_on_threads_wait_for_the_gateway_without_a_connection(
    stack: Stack, sandbox: SandboxControls
) -> None:
    """Handlers have one connection between them, and five of them wait at once."""
    stack.start(apis=0, workers=0, dispatchers=0)
    options = ("--concurrency", "1", "--threads", "8", "--connections", "2")
    command = sekali_worker(stack.env, "threads", *options)
    stack.workers.append(stack.process(command, lambda worker: "ready." in worker.output()))
    stack.workers[0].start()
    wait_until(Node.objects.filter(name=f"threads@{HOST}", pool="threads", capacity=8).exists)
    market = Market.opened(sandbox)

    stack.sandbox.stop()
    ids = [market.order(publish=True) for _ in range(5)]
    wait_until(lambda: PAYMENTS.status().calls_under_way == 5)
    stack.sandbox.cont()
    assert settle_down(*ids) == ["done"] * 5
    assert sorted(market.ledger()) == sorted((f"{id}:1", PRICE, "succeeded") for id in ids)

    # The second call of a purchase, which charges.
    sandbox.faults(gateway={"mode": "slow", "delay_s": 600})
    created = Purchase.objects.filter(operation__in=[market.order(publish=True) for _ in range(5)])
    wait_until(lambda: created.exclude(charge="").count() == 5 == PAYMENTS.status().calls_under_way)
