"""A process dies before each of its calls to another server, and after the last one.

The named crash points are places that somebody has thought of. Here nobody has to: a new call or
commit in one of these flows is found by itself.
"""

import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count

import pytest
from django.db.models.functions import Now
from pytest_django import Settings

from operations.calling.submission import submit
from operations.engine.attempts.executor import execute
from operations.engine.broker import get_broker
from operations.formats.choices import RunAction
from operations.formats.names import COMPENSATION_SUFFIX
from operations.models import Operation, ReplayRun, Step
from operations.observability import crashpoints
from operations.operators.bulk_actions import runs
from operations.operators.bulk_actions.letter_filter import LetterFilter
from operations.running.attempts import complete_rescue
from operations.running.dispatch.dispatcher import Dispatcher
from operations.store import database
from operations.store.ending import rescue
from operations.store.running import steps
from tests.failure_lab import checker
from tests.failure_lab.run import drain
from tests.lab.accepting import accept, operator, owner
from tests.lab.crash import Crash
from tests.lab.last_call import dies_before
from tests.lab.processes import Stack
from tests.operations.operators.dead_letters.dead import KIND, dead_letter, die
from tests.operations.store.steps import claim, expire
from tests.purchases.market import KIND as PURCHASE
from tests.purchases.market import Market
from tests.sandbox.controls import SandboxControls

pytestmark = pytest.mark.release

Work = Callable[[], object]


@dataclass
class Flows:
    """Each public method prepares something to do, and returns it."""

    market: Market
    crash: Crash
    #: Idempotency keys of the requests.
    keys: list[str] = field(default_factory=list)

    def round_of_a_dispatcher(self) -> Work:
        """With something to do in its steps."""
        accept(publish=False)
        lost = accept(publish=False, on=uuid.uuid4().hex)
        claim(lost)
        expire(lost)
        dead_letter()
        run, _ = runs.start(RunAction.REPLAY, LetterFilter(kind=KIND), operator(), "")
        ReplayRun.objects.filter(pk=run.pk).update(starts_at=run.created_at)
        return lambda: Dispatcher(get_broker()).run(lambda _: True)

    def request(self) -> Work:
        self.keys.append(uuid.uuid4().hex)
        return lambda: request(self.keys[-1])

    def purchase(self) -> Work:
        id = self.market.order()
        return lambda: self.market.attempt(id)

    def declined_purchase(self) -> Work:
        id = self.market.order(payment_method="pm_card_chargeDeclined")
        return lambda: self.market.attempt(id)

    def second_attempt(self) -> Work:
        id = self._charged()
        return lambda: self.market.attempt(id)

    def compensation(self) -> Work:
        id = self._charged()
        Operation.objects.filter(pk=id).update(not_before=Now())
        die(id, PURCHASE)
        compensating = self.market.discard(id)
        return lambda: self.market.attempt(compensating, PURCHASE + COMPENSATION_SUFFIX)

    def sync(self) -> Work:
        id = accept("scripted.sync", publish=False, user=owner(f"user-{uuid.uuid4()}"))
        return lambda: execute(id, "scripted.sync", process="test:1")

    def workflow_until_its_sleep(self) -> Work:
        id = accept("scripted.workflow", publish=False)

        def attempt():
            steps.wake([id])
            return self.market.attempt(id, "scripted.workflow")

        return attempt

    def workflow_until_its_children(self) -> Work:
        attempt = self.workflow_until_its_sleep()
        attempt()
        naps = Step.objects.filter(name="nap", finished_at=None)
        steps.skip_waits(list(naps.values_list("operation", flat=True)))
        return attempt

    def workflow_until_its_end(self) -> Work:
        attempt = self.workflow_until_its_children()
        attempt()
        for child in Operation.objects.exclude(parent_step=None).filter(state="pending"):
            self.market.attempt(child.pk, child.kind)
        steps.wake_parents()
        return attempt

    def first_of_two(self) -> Work:
        """The second one waits for the resource."""
        on = uuid.uuid4().hex
        id, _ = [accept("scripted.fifo", publish=False, on=on) for _ in range(2)]
        return lambda: execute(id, "scripted.fifo", process="test:1")

    def _charged(self) -> uuid.UUID:
        """A purchase whose first worker died when the gateway had answered."""
        id = self.market.order()
        self.crash.arm("purchase.answered")
        assert dies_before(1_000, lambda: self.market.attempt(id))
        expire(id)
        # On a busy machine, the attempt has lasted long enough for a heartbeat.
        database.execute("DELETE FROM operations_heartbeat WHERE operation = %(id)s", {"id": id})
        complete_rescue(*rescue.rescue_expired(), get_broker().publish)
        return id


def request(key: str) -> None:
    submit(KIND, owner=owner("client"), key=key, data={})


def die_at_every_call(prepare: Callable[[], Work]) -> int:
    """Prepare equal work again and again, until a process lives to its end.

    :returns: how many processes died
    """
    return next(number for number in count() if not dies_before(number + 1, prepare()))


@pytest.mark.req("I1")
@pytest.mark.short_timeouts
@pytest.mark.timeout(1500)
def test_each_effect_happens_once_wherever_a_process_dies(
    stack: Stack, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other processes bring everything to its end."""
    stack.env["SEKALI_RETRY_BUDGET_FLOOR"] = "100"  # most of the calls to the gateway are retries
    stack.sandbox.start()
    settings.STRIPE_API_BASE = f"{stack.sandbox_url}/gateway"
    settings.SUPPLIER_URL = f"{stack.sandbox_url}/supplier"
    market = Market.opened(SandboxControls(stack.sandbox_url), 1_000)
    flows = Flows(market, Crash(stack))
    monkeypatch.setattr(crashpoints, "_directory", stack.env["CRASH_DIR"])
    for name in vars(Flows):
        if not name.startswith("_") and callable(getattr(flows, name)):
            stack.lab.locks.flush()  # has counted the retries
            died = die_at_every_call(getattr(flows, name))
            print(name, died)  # noqa: T201  (shown when the test fails)
            assert died >= 3

    for key in flows.keys:  # the clients have no answer, and ask again
        request(key)
    assert Operation.objects.filter(owner=owner("client")).count() == len(flows.keys)
    stack.start(apis=0, workers=2)
    drain(limit=120)
    evidence = checker.Evidence(
        clients=[],
        charges=market.sandbox.charges(),
        pieces=market.pieces,
        ended=[],
        faults=[],
        leases_lost=[],
        usage={},
        unacknowledged=0,
    )
    market.sandbox.close()
    violations = checker.violations(evidence)
    violations.pop("no_operation_without_a_request")  # there are no clients with a log
    assert not violations
