"""Two versions of the code side by side, as during a rolling deploy."""

import uuid

import pytest
from django.db import transaction

from operations.models import DeadLetter, Operation
from tests.lab.accepting import accept, owner
from tests.lab.newer_version.accepting import NEWER, SHARED, accept_newer
from tests.lab.processes import Stack
from tests.lab.scripted.models import Effect
from tests.lab.waiting import wait_until
from tests.operations.operators.dead_letters.dead import many_dead_letters
from tests.operations.operators.dead_letters.runs import counts, start

pytestmark = pytest.mark.slow


def row(id: uuid.UUID) -> Operation:
    return Operation.objects.get(pk=id)


@pytest.mark.release
def test_a_kind_only_the_newer_version_knows_waits_for_it(stack: Stack) -> None:
    """An older worker on its queue parks it without a claim. It is neither dead nor lost."""
    stack.start(apis=0, sandbox=False)
    id = accept_newer()
    mine = accept()
    wait_until(lambda: row(mine).state == "done")
    assert row(id).sent_at is None, "the older dispatcher does not know where to send it"
    stack.add_dispatcher(env=NEWER)
    wait_until(lambda: row(id).deferrals >= 2, timeout=15)
    assert (row(id).state, row(id).epoch, row(id).attempts) == ("pending", None, 0)
    assert stack.workers[0].events("task_unknown", task=SHARED)
    stack.add_worker(env=NEWER)
    wait_until(lambda: row(id).state == "done", timeout=20)
    assert Effect.objects.filter(operation_id=id).count() == 1
    assert not DeadLetter.objects.exists()


def test_an_operation_of_a_kind_that_no_worker_knows_becomes_a_dead_letter(stack: Stack) -> None:
    """After ``SEKALI_DEFER_LIMIT``."""
    stack.env["SEKALI_DEFER_LIMIT"] = "1"
    stack.start(apis=0, sandbox=False, dispatchers=0)
    stack.add_dispatcher(env=NEWER)
    id = accept_newer()
    wait_until(lambda: row(id).state == "dead", timeout=20)
    letter = DeadLetter.objects.get()
    assert (letter.operation_id, letter.category, letter.error_type) == (
        id,
        "unroutable",
        "UnknownKind",
    )


@pytest.mark.release
def test_a_decision_waits_for_the_newer_version(stack: Stack) -> None:
    """During a deploy, dispatchers of both versions carry a replay run out. The older one skips
    nothing, and the older worker parks what it gets."""
    stack.env["SEKALI_UNDO_TIME"] = "0.1"
    many_dead_letters(30, owner(), kind=SHARED)
    stack.start(apis=0, sandbox=False)
    run = start()
    wait_until(lambda: stack.dispatchers[0].events("replay_run_needs_newer_version"))
    stack.add_dispatcher(env=NEWER)
    wait_until(lambda: counts(run)[1] >= 10)  # no more, while no worker takes them
    wait_until(lambda: stack.workers[0].events("task_unknown", task=SHARED))
    stack.add_worker(env=NEWER)
    wait_until(lambda: counts(run) == (0, 0, 30, 0, 0), timeout=40)
    assert Effect.objects.count() == 30


@pytest.mark.release
def test_a_payload_of_a_newer_revision_waits_for_a_newer_worker(stack: Stack) -> None:
    """Deferred before the handler starts, so not counted, and it can still be cancelled."""
    stack.start(apis=0, sandbox=False)
    with transaction.atomic():  # or the worker might get it with its first revision
        id = accept(publish=False)
        Operation.objects.filter(pk=id).update(payload_revision=2)
    wait_until(lambda: row(id).deferrals >= 2, timeout=15)
    waiting = wait_until(Operation.objects.filter(pk=id, state="pending").first)
    assert (waiting.attempts, waiting.epoch) == (0, None)
    stack.add_worker(env={"SCRIPTED_REVISION": "2"})
    wait_until(lambda: row(id).state == "done", timeout=20)
    assert Effect.objects.filter(operation_id=id).count() == 1
