"""A message wakes a worker, which pulls operations and makes a separate attempt at each."""

import uuid

import httpx
import pytest
from django.contrib.auth.models import Group

from deploy.local.ports import HOST
from operations import operation
from operations.engine.broker import get_broker
from operations.engine.broker.messages import Outgoing
from operations.models import DeadLetter, Operation
from operations.store.waiting.messages import Envelope
from tests.lab.processes import answers
from tests.lab.waiting import wait_until
from tests.operations.engine.pulling.guest_project import django, start
from tests.operations.engine.pulling.pulled_jobs import PROJECT, count_tasks, ended, job, jobs

__all__ = ["job"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]


def effects():
    found = Group.objects.filter(name__in=[str(row.pk) for row in jobs()])
    return [uuid.UUID(group.name) for group in found.order_by("pk")]


def test_one_message_leads_to_separate_attempts_in_the_order_of_the_rule(stack, job, tmp_path):
    """Whichever operation it names. Receivers of task signals see each attempt."""
    actions = "", "refuse", "", ""
    first, _, *others = (each.id for each in job.enqueue_many({"action": a} for a in actions))
    others.append(job.enqueue().id)
    start(stack, "--no-dispatcher", SIGNAL_LOG=str(log := tmp_path / "signals"), **PROJECT)
    assert [row.state for row in ended()] == ["done", "failed", "done", "done", "done"]
    assert count_tasks() == 1
    assert effects() == [first, *others]
    assert [uuid.UUID(row.result["id"]) for row in jobs() if row.result] == effects()
    expected = [f"task_{signal} {row.id}" for row in jobs() for signal in ("prerun", "postrun")]
    wait_until(lambda: log.read_text().splitlines() == expected)


def test_a_death_counts_only_against_the_running_attempt(stack, job):
    ids = [job.enqueue(action).id for action in ("", "die", "")]
    start(stack, **PROJECT)
    assert [(row.state, row.losses) for row in ended()] == [("done", 0), ("done", 1), ("done", 0)]
    assert sorted(effects()) == sorted(ids)


def test_kinds_on_one_worker_take_turns(stack, job):
    """Each turn is one attempt here, and only the slot itself sends the message on."""
    other = operation("pulling.other")(lambda: None)
    for each in (job, other):
        each.enqueue_many([{}] * 9)
        each.enqueue()
    start(stack, "--no-dispatcher", TURN="0", **PROJECT)
    done = Operation.objects.filter(state="done").order_by("epoch")
    wait_until(lambda: done.count() == 20)
    assert 3 <= [row.kind for row in done[:10]].count("pulling.job") <= 7


@pytest.mark.parametrize(("others", "turns"), [(0, 2), (1, 6)])
def test_a_threads_turn_is_extended_unless_another_operation_is_due(stack, job, others, turns):
    operation("pulling.other")(lambda: None).enqueue_many([{}] * others)
    job.enqueue_many([{"action": "outlast the turn"}] * 5)
    job.enqueue("outlast the turn")
    start(stack, "--no-dispatcher", "--threads=1", TURN="0.3", **PROJECT)
    assert [row.state for row in ended()] == ["done"] * 6
    assert count_tasks() == turns


def test_one_message_wakes_all_idle_threads(stack, job):
    job.enqueue_many([{"action": "hang"}] * 3)
    job.enqueue("hang")
    start(stack, "--no-dispatcher", "--threads=4", **PROJECT)
    wait_until(lambda: jobs().filter(state="running").count() == 4)


@pytest.mark.release
def test_nothing_waits_behind_a_slow_attempt(stack, job):
    first, slow, last = (job.enqueue(action).id for action in ("", "hang", ""))
    start(stack, "--no-dispatcher", **PROJECT)
    wait_until(lambda: jobs().get(pk=slow).state == "running")
    start(stack, "--no-dispatcher", **PROJECT)
    wait_until(lambda: effects() == [first, last])


def test_a_message_in_a_former_queue_does_not_lead_to_an_excluded_one(stack, job):
    excluded = job.enqueue()
    moved = job.enqueue_many([{}] * 2)
    get_broker()._send([Outgoing("guest.long", str(each.id), "pulling.job") for each in moved])
    start(stack, "--no-dispatcher", "--queues=guest.long", **PROJECT)
    wait_until(lambda: moved[1].id in effects())
    assert excluded.id not in effects()


def test_a_message_without_a_call_is_dropped(stack, job):
    get_broker().publish([Envelope(uuid.uuid4(), "pulling.job")])
    job.enqueue()
    worker = start(stack, **PROJECT)
    assert count_tasks() == 1
    wait_until(lambda: "outcome=unknown" in worker.output())
    assert not DeadLetter.objects.exists()


def test_each_ending_has_its_signal(stack, job, tmp_path):
    refused, done = (each.id for each in job.enqueue_many([{"action": "refuse"}, {}]))
    start(stack, ENDINGS_LOG=str(log := tmp_path / "signals"), **PROJECT)
    expected = [f"task_failure {refused}", f"task_success {done}"]
    wait_until(lambda: log.exists() and log.read_text().splitlines() == expected)


@pytest.mark.release
@pytest.mark.parametrize("options", [[], ["--threads=1"]], ids=["processes", "threads"])
def test_flower_sees_each_attempt_under_its_id(stack, job, options):
    port = stack.lab.port()
    django(stack, "sekali_flower", f"--port={port}", FLOWER_BASIC_AUTH="a:b", **PROJECT)
    worker = start(stack, "--no-dispatcher", *options, **PROJECT)
    wait_until(lambda: "Events of group {task} enabled" in worker.output())
    handles = job.enqueue_many({"action": action} for action in ("", "refuse", "", "hang"))
    get_broker().publish([Envelope(handles[-1].id, "pulling.job")])
    states = "SUCCESS", "FAILURE", "SUCCESS", "STARTED"
    expected = {str(h.id): ("pulling.job", s) for h, s in zip(handles, states, strict=True)}

    def shown():
        tasks = httpx.get(f"http://{HOST}:{port}/api/tasks", auth=("a", "b"), timeout=60).json()
        return {id: (task["name"], task["state"]) for id, task in tasks.items()}

    wait_until(lambda: answers(f"http://{HOST}:{port}/healthcheck") and shown() == expected)
    job.enqueue_many([{}] * 50)
    queues = httpx.get(f"http://{HOST}:{port}/api/queues/length", auth=("a", "b"), timeout=60)
    assert {q["name"]: q["messages"] for q in queues.json()["active_queues"]}["pulling.job"] == 50


@pytest.mark.release
def test_a_thread_claims_nothing_once_its_process_is_stopping(stack, job):
    for action in ("", "stop", ""):
        job.enqueue(action)
    worker = start(stack, "--no-dispatcher", "--threads=1", **PROJECT)
    wait_until(lambda: not worker.is_running)
    assert [row.state for row in jobs()] == ["done", "done", "pending"]
