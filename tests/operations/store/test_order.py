"""The order of operations on one resource, with real workers."""

import uuid
from datetime import timedelta

import pytest
from django.db.models.functions import Now

from operations.models import DeadLetter, Operation
from operations.operators.dead_letters import review
from operations.store.waiting import outbox
from tests.lab.accepting import accept, operator
from tests.lab.crash import Crash
from tests.lab.processes import Stack
from tests.lab.scripted.models import Effect
from tests.lab.waiting import wait_until

BLOCKED = "scripted.strict"
BLOCKED_WITH_COMPENSATION = "scripted.strict-split"

# Only the tests that kill a worker have short time-outs, which would also hit a starved one.
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("early_resend")]


def accept_three(kind: str, first_script: list[str]) -> list[uuid.UUID]:
    """Three operations on one resource; only the first one follows the script."""
    return [
        accept(kind, on="r", label="first", script=first_script),
        accept(kind, on="r", label="second"),
        accept(kind, on="r", label="third"),
    ]


def wait_for_end_of(*ids: uuid.UUID, timeout: float = 30) -> None:
    wait_until(
        lambda: not Operation.objects.filter(id__in=ids, finished_at=None).exists(),
        timeout=timeout,
        message="not all operations have ended",
    )


def wait_dead(id: uuid.UUID) -> DeadLetter:
    wait_until(lambda: Operation.objects.get(pk=id).state == "dead", timeout=20)
    return DeadLetter.objects.get(operation=id)


def wait_parked(*ids: uuid.UUID) -> None:
    """Wait until workers and dispatcher have found them blocked."""
    wait_until(
        lambda: (
            Operation.objects.filter(
                id__in=ids, state="pending", sent_at=None, deferred_since=None, parked=True
            ).count()
            == len(ids)
        ),
        timeout=20,
        message="they are not parked",
    )


def labels() -> list[str]:
    """The labels of the effects, in the order in which they were made."""
    effects = Effect.objects.exclude(label="reserved").order_by("id")
    return list(effects.values_list("label", flat=True))


@pytest.mark.req("B10")
@pytest.mark.short_timeouts
def test_fifo_keeps_the_order_over_retries_and_lost_workers(stack: Stack) -> None:
    """Across two workers; first the first one fails, then its worker dies."""
    crash = Crash(stack)
    stack.start(apis=0, sandbox=False, workers=2)
    wait_for_end_of(*accept_three("scripted.fifo", ["dependency", "ok"]))
    assert labels() == ["first", "second", "third"]
    crash.arm("handler.returned")
    ids = accept_three("scripted.fifo", ["ok"])
    crash.wait("handler.returned")
    wait_for_end_of(*ids)
    assert labels()[3:] == ["first", "second", "third"]


@pytest.mark.release
def test_without_fifo_a_later_one_may_go_first(stack: Stack) -> None:
    """The default; an operation that waits for its retry does not delay the others."""
    stack.env["SEKALI_RETRY_BACKOFF"] = "600"
    stack.start(apis=0, sandbox=False)
    first = accept(on="r", label="first", script=["dependency", "ok"])
    wait_until(Operation.objects.get(pk=first).history.exists)
    wait_for_end_of(*(accept(on="r", label=label) for label in ("second", "third")))
    assert outbox.run_now([first]) == [first]
    wait_for_end_of(first)
    assert labels()[-1] == "first"


@pytest.mark.release
def test_with_on_dead_continue_the_next_one_runs(stack: Stack) -> None:
    """The dead operation waits for an operator, and nothing waits for it."""
    stack.start(apis=0, sandbox=False)
    ids = accept_three("scripted.fifo", ["payload"])
    wait_for_end_of(*ids)
    assert labels() == ["second", "third"]
    assert Operation.objects.get(pk=ids[0]).state == "dead"


@pytest.mark.release
def test_a_busy_resource_does_not_delay_others(stack: Stack) -> None:
    """Its operations leave the queue and do not occupy a worker."""
    stack.env |= {"SEKALI_SOFT_TIME_LIMIT": "600", "SEKALI_TIME_LIMIT": "610"}
    stack.start(apis=0, sandbox=False)
    busy = [accept(on="busy", label="busy", script=["sleep:500"]) for _ in range(20)]
    wait_until(Operation.objects.filter(state="running").exists)
    other = accept(on="other", label="other")
    wait_for_end_of(other, timeout=5)
    assert not Operation.objects.filter(id__in=busy).exclude(finished_at=None).exists()


def test_with_on_dead_block_the_order_is_kept_over_a_replay(stack: Stack) -> None:
    """The replayed operation runs first, and the others follow at once.

    The control is ``test_with_on_dead_continue_the_next_one_runs``.
    """
    stack.start(apis=0, sandbox=False, workers=2)
    first, second, third = accept_three(BLOCKED, ["payload"])
    letter = wait_dead(first)
    wait_parked(second, third)
    wait_for_end_of(accept(BLOCKED, on="other"))
    assert not Operation.objects.filter(id__in=(second, third), epoch__isnull=False).exists()
    Operation.objects.filter(pk=first).update(payload={"script": ["ok"], "label": "first"})
    assert review.replay(letter, by=operator())
    wait_for_end_of(first, second, third)
    assert labels() == ["", "first", "second", "third"]
    assert set(Operation.objects.values_list("state", flat=True)) == {"done"}


@pytest.mark.release
def test_a_discard_lets_the_next_one_run(stack: Stack) -> None:
    """Although it is parked."""
    stack.start(apis=0, sandbox=False)
    first, second, third = accept_three(BLOCKED, ["payload"])
    letter = wait_dead(first)
    wait_parked(second, third)
    Operation.objects.filter(id__in=(second, third)).update(due_at=Now() + timedelta(hours=1))
    assert review.discard(letter, by=operator(), reason="not wanted") == "discarded"
    wait_for_end_of(second, third)
    assert labels() == ["second", "third"]


@pytest.mark.release
@pytest.mark.parametrize("killed", [False, pytest.param(True, marks=pytest.mark.short_timeouts)])
def test_a_discard_with_compensation_lets_the_next_one_run_afterwards(
    stack: Stack, killed: bool
) -> None:
    """Also if the worker dies between the last commit and the next message."""
    crash = Crash(stack)
    stack.start(apis=0, sandbox=False)
    first, second, third = accept_three(BLOCKED_WITH_COMPENSATION, ["payload"])
    letter = wait_dead(first)
    wait_parked(second, third)
    if killed:
        crash.arm("settle.committed")
    assert review.discard(letter, by=operator(), reason="undo it") == "discarding"
    wait_for_end_of(second, third)
    assert labels() == ["second", "third"]
    compensation = Operation.objects.get(kind=f"{BLOCKED_WITH_COMPENSATION}.compensate")
    began = Operation.objects.get(pk=second).started_at
    assert compensation.finished_at is not None
    assert began is not None
    assert compensation.finished_at < began
    assert Operation.objects.get(pk=first).state == "cancelled"
    if killed:
        crash.wait("settle.committed")


@pytest.mark.release
@pytest.mark.parametrize(
    ("kind", "kept"), [(BLOCKED, True), pytest.param("scripted.fifo", False, id="control")]
)
def test_the_order_of_many_over_deaths_and_decisions(stack: Stack, kind: str, kept: bool) -> None:
    """Two of eight die on each of three resources; one is replayed, one discarded."""
    stack.start(apis=0, sandbox=False, workers=2)
    ids = [
        accept(kind, on=f"r{on}", label=f"{on}.{n}", script=["payload" if n in (2, 5) else "ok"])
        for n in range(8)
        for on in range(3)
    ]
    if not kept:
        wait_for_end_of(*ids)  # a replay before the next one is claimed would keep the order

    def all_decided() -> bool:
        for letter in DeadLetter.objects.filter(state="open").select_related("operation"):
            operation = letter.operation
            assert operation is not None
            if operation.payload["label"].endswith(".2"):
                operation.payload |= {"script": ["ok"]}
                operation.save(update_fields=["payload"])
                review.replay(letter, by=operator())
            else:
                review.discard(letter, by=operator(), reason="no")
        return Operation.objects.filter(id__in=ids, state__in=("done", "cancelled")).count() == 24

    wait_until(all_decided, timeout=40, every=0.5, message="not all are done or cancelled")
    of_each = [[label for label in labels() if label.startswith(f"{on}.")] for on in range(3)]
    expected = [[f"{on}.{n}" for n in range(8) if n != 5] for on in range(3)]
    assert [sorted(made) for made in of_each] == expected
    assert (of_each == expected) == kept
