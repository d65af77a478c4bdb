"""``on_failure=`` runs once, however the operation fails."""
# ruff: noqa: ARG005

import time
from datetime import timedelta
from decimal import Decimal

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.db import transaction
from django.utils import timezone
from rest_framework import serializers

from operations import NotReady, Refused, operation, testing
from operations.models import DeadLetter, Operation
from operations.operators.dead_letters import review
from operations.operators.diagnostics.figures import history
from operations.store.claiming import claims
from operations.store.controls.audit import Author
from operations.store.ending import cancellation, rescue, settlement
from operations.store.ending.ending_types import Refusal
from operations.store.waiting import unknown_kinds
from tests.operations.running.attempts.running import failures, row, write, written

pytestmark = [pytest.mark.slow, pytest.mark.django_db, pytest.mark.usefixtures("own_kinds")]


@pytest.fixture
def told():
    return []


@pytest.fixture
def export(told):
    def tell(claim, total: Decimal, how: str, error):
        write(claim, "told")
        told.append((total, how, error))

    @operation(
        "t.export",
        on_failure=tell,
        aliases=["t.old"],
        resource="r",
        order="fifo",
        on_dead="block",
        retry_backoff=[600] * 4,  # or a slow drain() would also make the retry
    )
    def export(claim, total: Decimal, how: str = "dies"):
        write(claim, "exported")
        if how != "works":
            raise {"dies": KeyError(), "refuses": Refused("no"), "defers": NotReady(3000)}[how]

    return export


def follow_ups():
    return Operation.objects.filter(kind__endswith=".on_failure")


def claim(handle):
    return claims.claim(handle.id, "t.export", claimed_by="process#1", fifo=True)


@pytest.mark.parametrize("crash", [False, True])
@pytest.mark.parametrize(
    ("how", "state"), [("dies", "dead"), ("refuses", "failed"), ("defers", "dead")]
)
def test_it_commits_once_with_the_arguments_and_the_problem(export, told, how, state, crash):
    handle = export.enqueue(Decimal("1.50"), how)
    testing.drain(skip_waits=True, crash=crash, raise_errors=False)
    assert (row(handle).state, written()) == (state, ["told"]), failures()
    assert told[-1][:2] == (Decimal("1.50"), how)
    assert told[-1][2].items() >= row(handle).error.items()
    assert follow_ups().get().state == "done"


@pytest.mark.parametrize(
    ("raised", "why"),
    [
        (
            OSError("No paper. password=hunter22"),
            ("dead_letter", "OSError", "No paper. password=[hidden]"),
        ),
        (Refused("no", "Not today."), ("no", "Refused", "Not today.")),
    ],
)
def test_it_learns_the_cause_and_clients_do_not(told, raised, why):
    @operation("t.print", on_failure=lambda error: told.extend([error]))
    def print_it():
        raise raised

    handle = print_it.enqueue()
    testing.drain(skip_waits=True, raise_errors=False)
    assert [(error["code"], error["error_type"], error["message"]) for error in told] == [why]
    assert "paper" not in str(row(handle).error)


@pytest.mark.quick
def test_success_a_retry_and_a_cancellation_create_none(export):
    export.enqueue(Decimal(1), "works")
    export.enqueue(Decimal(1)).cancel()
    retried = export.enqueue(Decimal(1))
    testing.drain(raise_errors=False)
    assert (row(retried).attempts, follow_ups().count()) == (1, 0)


def test_a_second_death_after_a_replay_creates_none(export, told):
    handle = export.enqueue(Decimal(1))
    testing.drain(skip_waits=True, raise_errors=False)
    review.replay(DeadLetter.objects.get(), by=Author("ops"))
    testing.drain(skip_waits=True, raise_errors=False)
    assert (row(handle).state, DeadLetter.objects.count()) == ("dead", 2)
    assert [how for _, how, _ in told] == ["dies"]  # the handler's default


@pytest.mark.quick
def test_a_lost_worker_creates_it(export, told, settings):
    settings.SEKALI_MAX_LOSSES = 1
    claim(export.enqueue(Decimal(1)))
    rescue.rescue_claims_of("process")
    testing.drain()
    assert [error["category"] for *_, error in told] == ["worker_lost"]


def test_it_is_created_for_an_operation_that_was_never_claimed(export, told):
    (handle,) = export.enqueue_many([{"total": Decimal(1)}])
    Operation.objects.update(kind="t.old", deferred_since=timezone.now() - timedelta(days=1))
    unknown_kinds.give_up("", handle.id)
    testing.drain()
    assert [error["category"] for *_, error in told] == ["unroutable"]


@pytest.mark.quick
def test_it_commits_with_the_failure_and_inherits_from_it(export, admin_user):
    handle = export.using(owner=admin_user, scope="a").enqueue(Decimal(1))
    Operation.objects.update(captured={"Tenant": "a"})
    claimed, retention = claim(handle), export.kind.key_retention
    with transaction.atomic():
        settlement.settle(claimed, Refusal("no", ""), retention=retention)
        transaction.set_rollback(True)
    assert not follow_ups().exists()
    settlement.settle(claimed, Refusal("no", ""), retention=retention)
    new = follow_ups().get()
    assert (new.owner, new.scope, new.captured["Tenant"]) == (admin_user, "a", "a")
    assert history.history(new)[0].about == row(handle)
    assert new.id.version == 7
    assert (new.id.int >> 80) / 1000 == pytest.approx(time.time(), abs=3600)
    assert cancellation.cancel(new.id, owner=admin_user.pk, versions=None) is None


@pytest.mark.parametrize("is_added", [True, False])
def test_the_worker_decides_after_a_deploy(export, told, is_added):
    handle = export.enqueue(Decimal(1), "refuses")
    if is_added:
        Operation.objects.update(on_failure=None)
    else:
        object.__setattr__(export.kind, "on_failure", None)
    testing.drain()
    assert (row(handle).state, len(told)) == ("failed", is_added)


def refuse(n: int):
    raise Refused("no")


def test_its_own_failure_is_retried_and_becomes_a_dead_letter():
    operation("t.refuses", on_failure=lambda n, error: 1 / 0, max_retries=0)(refuse).enqueue(1)
    testing.drain(skip_waits=True, raise_errors=False)
    letter = DeadLetter.objects.get()
    assert (letter.kind, letter.attempts) == ("t.refuses.on_failure", 3)


def test_an_async_function_and_an_operation_with_its_options(told):
    async def at_once(n, error):
        told.append((n, error["code"]))

    @operation("t.later", atomic=False)
    def later(claim, n: int, error):
        claim.sleep("first", 60)
        told.append((n, error["code"]))

    operation("t.one", on_failure=at_once)(refuse).enqueue(1)
    operation("t.two", on_failure=later)(refuse).enqueue(2)
    testing.drain(skip_waits=True)
    assert told == [(1, "no"), (2, "no")], failures()


def test_a_serializer_does_not_validate_again(told):
    class Cents(serializers.Serializer):
        amount = serializers.IntegerField()

        def validate_amount(self, value):
            return value * 100

    def tell(claim, data, error):
        told.append((data, error["code"]))

    declare = operation("t.cents", serializer=Cents, on_failure=tell)
    declare(lambda claim, data: refuse(1)).enqueue(amount=5)
    testing.drain()
    assert told == [({"amount": 500}, "no")], failures()


@pytest.mark.parametrize(
    ("handler", "callback"),
    [
        (refuse, "the name must"),
        (refuse, lambda n: None),
        (refuse, lambda error: None),
        (refuse, lambda n, more, error: None),
        (lambda error: None, lambda error: None),
    ],
)
def test_a_function_that_cannot_be_called_is_refused_at_once(handler, callback):
    with pytest.raises(ImproperlyConfigured, match="on_failure must take"):
        operation("t.wrong", on_failure=callback)(handler)
