"""Random orders of what clients, two workers, a dispatcher and operators do.

Each of them may die after any statement: then nobody learns its answer. Time passes when the
machine says so. The invariants are those of the failure lab (``tests/failure_lab/checker.py``).
"""

import uuid
from datetime import datetime

import pytest
from django.db import IntegrityError, connection
from django.db.models.functions import Now
from hypothesis import HealthCheck, Phase, settings
from hypothesis.stateful import (
    RuleBasedStateMachine,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)
from hypothesis.strategies import booleans, integers, sampled_from
from uuid_utils.compat import uuid7

from operations.definitions import registry
from operations.errors import ClaimLost
from operations.formats.choices import OPEN, State
from operations.models import Attempt, DeadLetter, Heartbeat, IdempotencyRecord, Operation
from operations.running.attempts.claim import Claim
from operations.store.claiming import claims
from operations.store.ended import dead_letters
from operations.store.ending import cancellation, deferral, rescue, settlement
from operations.store.ending.ending_types import Dead, Defer, Retry
from operations.store.running import heartbeats
from operations.store.shared_sql import CLAIM_IS_HELD
from operations.store.waiting import outbox
from operations.store.waiting.messages import Envelope
from tests.lab.accepting import accept, owner
from tests.lab.scripted.models import Effect
from tests.operations.store.steps import FAILURE, RETENTION

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]

FINAL = {"done", "failed", "cancelled"}
KINDS = ["scripted.local", "scripted.fifo"]
WORKERS = sampled_from(["a", "b"])
EXAMPLES = 30
#: Whether the process dies before it learns the answer.
DIES = sampled_from([False, False, False, True])

LOOK = """
SELECT id, state, resource, due_at IS NOT NULL,
    (SELECT count(*) FROM scripted_effect WHERE operation_id = o.id),
    (SELECT count(*) FROM operations_attempt WHERE operation_id = o.id AND outcome = 'done')
FROM operations_operation AS o
"""


class Life(RuleBasedStateMachine):
    """All operations of one example: some are alone, others share a resource and keep its order."""

    def __init__(self) -> None:
        super().__init__()
        for model in (Effect, Attempt, DeadLetter, IdempotencyRecord, Operation):
            model.objects.all().delete()
        self.messages: list[Envelope] = []
        self.claims: dict[str, Claim] = {}
        self.deliveries = 0
        self.ended: dict[uuid.UUID, str] = {}
        self.replayed: set[uuid.UUID] = set()

    # --- clients ------------------------------------------------------------------------

    @rule(kind=sampled_from([*KINDS, "scripted.fifo"]), dies=DIES)
    def request(self, kind: str, dies: bool) -> None:
        id = accept(kind, publish=False, on="r" if kind == "scripted.fifo" else "")
        if not dies:
            self.messages.append(Envelope(id, kind))

    @rule(number=integers(0, 5))
    def cancel(self, number: int) -> None:
        for id in Operation.objects.order_by("-seq").values_list("pk", flat=True)[number:][:1]:
            if found := cancellation.cancel(id, owner=owner(), versions=None):
                self.messages += found[1]

    # --- workers ------------------------------------------------------------------------

    @precondition(lambda self: self.messages)
    @rule(worker=WORKERS, number=integers(0, 5), again=booleans(), dies=DIES)
    def deliver(self, worker: str, number: int, again: bool, dies: bool) -> None:
        """The worker forgets what it did before. Some messages are delivered again."""
        message = self.messages[number % len(self.messages)]
        if not again:
            self.messages.remove(message)
        self.deliveries += 1
        kind = registry.get(message.kind)
        try:
            row = claims.claim(
                message.id,
                kind.name,
                claimed_by=f"{worker}/1.1#{self.deliveries}",
                fifo=kind.fifo,
                sent_at=message.sent_at,
            )
        except IntegrityError:
            row = None
        if row is None:
            deferral.set_aside(message.id, kind.name)
        elif not dies:
            self.claims[worker] = Claim(row, kind)

    @precondition(lambda self: self.claims)
    @rule(worker=WORKERS, dies=DIES)
    def finish(self, worker: str, dies: bool) -> None:
        if claim := self.claims.pop(worker, None):
            try:
                with claim.fenced():
                    Effect.objects.create(operation_id=claim.id, epoch=claim.epoch)
                    claim.finish()
            except ClaimLost:
                return
            self.messages += [] if dies else claim.woken

    @precondition(lambda self: self.claims)
    @rule(worker=WORKERS, how=sampled_from([Retry(FAILURE, 0), Dead(FAILURE), Defer(0, "", True)]))
    def fail(self, worker: str, how: Retry | Dead | Defer) -> None:
        if claim := self.claims.pop(worker, None):
            try:
                self.messages += (
                    deferral.defer(claim.row, how)
                    if isinstance(how, Defer)
                    else claim.write_ending(how)
                )
            except ClaimLost:
                return

    @precondition(lambda self: self.claims)
    @rule(worker=WORKERS)
    def keep(self, worker: str) -> None:
        """A heartbeat, which tells a worker whether it still has its claim."""
        if claim := self.claims.get(worker):
            held = Operation.objects.filter(pk=claim.id, state="running", epoch=claim.epoch)
            assert bool(heartbeats.renew_all([claim.row])) == held.exists()

    @precondition(lambda self: self.claims)
    @rule(worker=WORKERS)
    def commit_first_effect(self, worker: str) -> None:
        """It is not the last one, so the attempt goes on."""
        if claim := self.claims.get(worker):
            try:
                with claim.fenced():
                    pass
            except ClaimLost:
                del self.claims[worker]

    @rule(worker=WORKERS, in_order=booleans(), dies=DIES)
    def end_process(self, worker: str, in_order: bool, dies: bool) -> None:
        """The main process gives back what a child had, whether it was asked to end or killed."""
        self.claims.pop(worker, None)
        end = rescue.return_claims_of if in_order else rescue.rescue_claims_of
        _, woken = end(f"{worker}/1.1")
        self.messages += [] if dies else woken

    # --- time, dispatcher, broker, operator -----------------------------------------------

    @rule()
    def time_passes(self) -> None:
        """Longer than every delay and than the TTL of a claim."""
        Operation.objects.filter(state__in=OPEN).update(not_before=Now(), due_at=Now())
        Heartbeat.objects.update(expires_at=Now())

    @rule(dies=DIES)
    def dispatch(self, dies: bool) -> None:
        _, woken = rescue.rescue_expired()
        sent = [*woken, *outbox.enqueue_due(KINDS, 100)]
        self.messages += [] if dies else sent

    @rule()
    def lose_all_messages(self) -> None:
        """And notice it, as the dispatcher does."""
        self.messages.clear()
        Operation.objects.filter(state="pending", sent_at__isnull=False).update(due_at=Now())
        outbox.unmark_overdue(KINDS)

    @rule()
    def send_lost_messages_again(self) -> None:
        """The dispatcher believes that all are lost."""
        underway = list(self.messages)
        self.lose_all_messages()
        self.messages = underway + outbox.enqueue_due(KINDS, 100)

    @rule()
    def replay(self) -> None:
        for letter, id in DeadLetter.objects.filter(state="open").values_list("pk", "operation"):
            assert dead_letters.replay(letter, by=owner("operator"))
            self.replayed.add(id)

    @rule()
    def discard(self) -> None:
        for letter in DeadLetter.objects.filter(state="open").values_list("pk", flat=True)[:1]:
            assert dead_letters.discard(
                letter,
                compensation=None,
                compensation_id=uuid7(),
                retention=RETENTION,
                by=owner("operator"),
                reason="The client no longer needs it.",
            )

    # --- invariants -----------------------------------------------------------------------

    @invariant()
    def all_is_well(self) -> None:
        with connection.cursor() as cursor:
            cursor.execute(LOOK)
            rows = cursor.fetchall()
        running = [resource for _, state, resource, *_ in rows if state == "running" and resource]
        assert len(running) == len(set(running)), "two run at once"
        for id, state, _, is_due, effects, ends in rows:
            assert effects == ends == (state == "done"), "not once"
            assert self.ended.get(id, state) == state, "an end was not final"
            if state in FINAL:
                self.ended[id] = state
            assert is_due == (state in OPEN), "nobody would look at it again"

    def teardown(self) -> None:
        """Everything ends, in its order."""
        for _ in range(200):
            if not Operation.objects.filter(state__in=[*OPEN, State.DEAD]).exists():
                break
            self.time_passes()
            self.replay()
            self.dispatch(dies=False)
            self.send_lost_messages_again()
            while self.messages:
                self.deliver("a", 0, again=False, dies=False)
                self.finish("a", dies=False)
        else:
            raise AssertionError("some operation never ends")
        self.all_is_well()
        made = Effect.objects.order_by("pk").values_list("operation_id", flat=True)
        seq = dict(Operation.objects.exclude(resource="").values_list("pk", "seq"))
        order = [seq[id] for id in made if id in seq and id not in self.replayed]
        assert order == sorted(order), "not in the order of acceptance"


def database_time() -> datetime:
    with connection.cursor() as cursor:
        cursor.execute("SELECT statement_timestamp()")
        ((now,),) = cursor.fetchall()
    assert isinstance(now, datetime)
    return now


def run(examples: int) -> None:
    run_state_machine_as_test(
        Life,
        settings=settings(
            max_examples=examples,
            derandomize=True,
            stateful_step_count=40,
            deadline=None,
            database=None,
            phases=[Phase.generate],  # to reduce an example takes minutes
            suppress_health_check=list(HealthCheck),
        ),
    )


@pytest.mark.parametrize("examples", [6, pytest.param(EXAMPLES, marks=pytest.mark.release)])
def test_every_order_of_events_ends_well(examples: int) -> None:
    run(examples)


def fail_after_the_successor_has_finished() -> None:
    life = Life()
    life.request("scripted.local", dies=False)
    life.deliver("a", 0, again=False, dies=False)
    life.time_passes()
    life.dispatch(dies=False)
    life.deliver("b", 0, again=False, dies=False)
    life.finish("b", dies=False)
    life.fail("a", Retry(FAILURE, 0))
    life.all_is_well()


@pytest.mark.new_database
def test_without_the_guard_some_order_does_damage(monkeypatch: pytest.MonkeyPatch) -> None:
    """The negative control: workers settle without a look at their claim.

    Random orders would find it in most runs only. Even with ``derandomize`` they vary, since
    Hypothesis draws constants from the modules that the process has imported.
    """
    fail_after_the_successor_has_finished()
    unguarded = settlement.SETTLE.replace(CLAIM_IS_HELD, "id = %(id)s")
    monkeypatch.setattr(settlement, "SETTLE", unguarded)
    with pytest.raises((AssertionError, IntegrityError)):
        fail_after_the_successor_has_finished()
