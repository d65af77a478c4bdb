"""Every ending of an attempt, on a real worker."""

import uuid

import pytest

from operations.models import Attempt, DeadLetter, Operation
from operations.store.running import steps
from tests.lab.accepting import accept
from tests.lab.process import Process
from tests.lab.processes import Stack
from tests.lab.scripted.models import Effect
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow

ENDINGS = [
    # script, state, outcomes of the attempts, effects
    (["ok"], "done", ["done"], 1),
    (["refuse"], "failed", ["refused"], 0),
    (["dependency", "ok"], "done", ["retry", "done"], 1),
    (["listed", "ok"], "done", ["retry", "done"], 1),
    (["dependency"], "dead", ["retry"] * 4 + ["dead"], 0),
    (["bug"], "dead", ["retry", "retry", "dead"], 0),
    (["bug", "ok"], "done", ["retry", "done"], 1),
    (["payload"], "dead", ["dead"], 0),
    (["kill"], "dead", ["lost", "lost", "lost"], 0),
    (["kill", "ok"], "done", ["lost", "done"], 1),
    (["exit", "ok"], "done", ["lost", "done"], 1),
    (["system-exit", "ok"], "done", ["retry", "done"], 1),
    (["close", "ok"], "done", None, 1),
    (["later:600"], "pending", [], 0),
]


@pytest.mark.req("B5", "C2")
def test_every_script_ends_as_the_table_says(shared_stack: Stack) -> None:
    """One operation for each way in which an attempt can end."""
    shared_stack.start(apis=0, sandbox=False, workers=1, dispatchers=1)
    ids = {index: accept(script=script) for index, (script, *_) in enumerate(ENDINGS)}
    open_ids = [ids[i] for i, (_, state, *_) in enumerate(ENDINGS) if state != "pending"]
    wait_until(
        lambda: not Operation.objects.filter(id__in=open_ids, finished_at=None).exists(),
    )
    wait_until(lambda: Operation.objects.filter(state="pending", deferrals=1).exists())
    found = []
    for index, (script, _state, outcomes, _effects) in enumerate(ENDINGS):
        operation = Operation.objects.get(pk=ids[index])
        history = list(
            Attempt.objects.filter(operation=operation)
            .order_by("epoch")
            .values_list("outcome", flat=True)
        )
        effects = Effect.objects.filter(operation_id=operation.id).count()
        found.append((script, operation.state, outcomes if outcomes is None else history, effects))
    assert found == ENDINGS
    letters = DeadLetter.objects.order_by("category").values_list("category", "state")
    assert sorted(letters) == sorted(
        [("dependency", "open"), ("bug", "open"), ("data", "open"), ("worker_lost", "open")]
    )


def logged(worker: Process, id: uuid.UUID) -> list[dict[str, object]]:
    """All log lines about an operation, once it is done, except those of duplicate messages."""
    done = {"operation_id": str(id), "outcome": "done"}
    wait_until(lambda: worker.events("attempt_finished", **done))
    lines = [line for line in worker.log_lines() if str(id) in str(line)]
    return [line for line in lines if line["event"] != "message_without_attempt"]


def test_a_normal_attempt_has_one_line_and_a_retry_its_reason(shared_stack: Stack) -> None:
    """Celery's own lines about the task are left out."""
    shared_stack.start(apis=0, sandbox=False)
    worker = shared_stack.workers[0]
    (line,) = logged(worker, accept(on="r"))
    assert (line["event"], line["outcome"]) == ("attempt_finished", "done")
    assert (line["kind"], line["resource"], line["attempt"]) == ("scripted.local", "r", 1)
    assert isinstance(line["ms"], float)

    retry, done = logged(worker, accept(script=["dependency", "ok"]))
    assert (retry["outcome"], done["outcome"]) == ("retry", "done")
    assert (retry["category"], retry["dependency"]) == ("dependency", "sandbox")
    assert "no answer to call" in str(retry["reason"])
    assert "delay" in retry

    bug, retry, done = logged(worker, accept(script=["bug", "ok"]))
    assert bug["event"] == "attempt_failed"
    assert "a bug in the script" in str(bug["traceback"])
    assert (retry["category"], retry["error_type"]) == ("bug", "RuntimeError")


def test_the_dispatcher_continues_work_after_a_sleep_a_signal_and_children(shared_stack):
    shared_stack.start(apis=0, sandbox=False)
    id = accept("scripted.stepped")
    wait_until(Operation.objects.filter(pk=id, waiting__name="go").exists)
    steps.signal(id, "go")
    ended = wait_until(Operation.objects.filter(pk=id, state="done").first)
    assert (ended.result, ended.attempts) == (["done", "done"], 1)
