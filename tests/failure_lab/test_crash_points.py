"""Every crash point is reached by real processes."""

import uuid

import pytest
from django.db import transaction
from django.utils import timezone

from operations.formats.choices import RunAction
from operations.models import Operation
from operations.operators.bulk_actions import runs
from operations.operators.bulk_actions.letter_filter import LetterFilter
from purchases.reconciliation.repair_operation import submit_repair
from tests.lab.accepting import accept, backlog, operator, owner
from tests.lab.bad_messages import KIND
from tests.lab.crash import POINTS, Crash
from tests.lab.processes import Stack
from tests.operations.api.client import new_client
from tests.operations.operators.dead_letters.dead import die
from tests.purchases.market import KIND as PURCHASE
from tests.purchases.market import Market
from tests.sandbox.controls import SandboxControls

pytestmark = pytest.mark.slow


@pytest.mark.usefixtures("early_resend")
def test_every_crash_point_is_reached(stack: Stack) -> None:
    """A point at which no process ever arrives would prove nothing."""
    crash = Crash(stack)
    stack.env["SEKALI_UNDO_TIME"] = "0.1"
    stack.sandbox.start()
    market = Market.opened(SandboxControls(stack.sandbox_url))
    given_up = market.order()
    die(given_up, PURCHASE)
    Operation.objects.update(effects_began=True)  # so that discarding it needs a compensation
    die(accept(KIND, publish=False), KIND)
    stack.start()
    for point in POINTS:
        crash.arm(point, "visit")
    with transaction.atomic():  # so that the first one does not end before the others wait for it
        for kind in ("scripted.fifo", KIND) * 2:  # for one of its own kind, a slot wakes nobody
            accept(kind, publish=False, script=["sleep:0.2"], on="busy")
    crash.wait("woken.chosen")
    with new_client(stack.api_url) as api:
        api.post("/api/v1/purchases", {"sku": market.product.sku})
    accept("scripted.sync", user=owner("user-1"))
    backlog(200)
    accept("scripted.workflow")
    accept("scripted.split")
    accept(KIND, script=["kill", "ok"], on="dies")
    submit_repair(uuid.uuid4(), timezone.now(), "", key="repair")
    runs.start(RunAction.REPLAY, LetterFilter(kind=KIND), operator(), "")
    market.discard(given_up)
    for point in POINTS:
        if point not in {"woken.chosen", "broker.forgotten"}:
            crash.wait(point, timeout=30)
    backlog(1, sent=True)
    crash.wait("broker.forgotten")
