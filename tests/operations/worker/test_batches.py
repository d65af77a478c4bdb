"""Short attempts share a Celery task, and are still separate attempts."""

import uuid
from dataclasses import replace
from types import SimpleNamespace

import httpx
import pytest
from celery import Celery
from celery.app.task import Context
from django.contrib.auth.models import Group

from deploy.local import platform_commands
from deploy.local.ports import HOST
from operations import operation
from operations.broker import get_broker
from operations.broker.messages import Outgoing
from operations.broker.queue_names import DEAD_LETTER
from operations.models import DeadLetter, Operation
from operations.states import Envelope
from operations.worker import batches
from tests.lab.crash import Crash
from tests.lab.processes import answers
from tests.lab.waiting import wait_until
from tests.operations.broker.bad_messages import KIND, message_of
from tests.operations.worker.test_sekali_worker import django, start

PROJECT = {"DJANGO_SETTINGS_MODULE": "tests.operations.worker.batching.settings"}


@pytest.fixture
def job(wide_window, stack, monkeypatch):
    """Lets this process enqueue the kind of the project."""
    monkeypatch.setattr(get_broker(), "prefix", "sekali.")

    @operation("batching.job")
    def job(action: str = ""): ...

    return job


def ended():
    wait_until(lambda: not jobs().filter(finished_at=None).exists())
    return list(jobs())


def jobs():
    return Operation.objects.filter(kind="batching.job").order_by("seq")


def count_tasks():
    return len({row.result["task"] for row in ended() if row.result})


def effects():
    found = Group.objects.filter(name__in=[str(row.pk) for row in jobs()])
    return [uuid.UUID(group.name) for group in found.order_by("pk")]


def test_one_task_makes_separate_attempts_in_order(stack, job):
    first, _, *others = (job.enqueue(action).id for action in ("", "refuse", "", ""))
    get_broker().publish([Envelope(first, "batching.job")])  # a duplicate
    others.append(job.enqueue().id)
    start(stack, "--no-dispatcher", **PROJECT)
    assert [row.state for row in ended()] == ["done", "failed", "done", "done", "done"]
    assert count_tasks() == 1
    assert effects() == [first, *others]
    assert [uuid.UUID(row.result["id"]) for row in jobs() if row.result] == effects()


@pytest.mark.full
def test_a_death_counts_only_against_the_running_attempt(stack, job):
    ids = [job.enqueue(action).id for action in ("", "die", "")]
    start(stack, **PROJECT)
    assert [(row.state, row.losses) for row in ended()] == [("done", 0), ("done", 1), ("done", 0)]
    assert sorted(effects()) == sorted(ids)


@pytest.mark.full
def test_a_message_that_a_dead_child_had_taken_is_sent_again(stack, job):
    crash = Crash(stack)
    crash.arm("batch.taken")
    ids = [job.enqueue().id for _ in range(3)]
    start(stack, "--no-dispatcher", **PROJECT)
    crash.wait("batch.taken")
    wait_until(lambda: effects() == [ids[0], ids[2]])
    start(stack, **PROJECT)
    assert [row.attempts for row in ended()] == [1, 1, 1]
    assert effects() == [ids[0], ids[2], ids[1]]


@pytest.mark.full
def test_nothing_waits_behind_a_slow_attempt(stack, job):
    first, slow, last = (job.enqueue(action).id for action in ("", "hang", ""))
    start(stack, "--no-dispatcher", **PROJECT)
    wait_until(lambda: jobs().get(pk=slow).state == "running")
    start(stack, "--no-dispatcher", **PROJECT)
    wait_until(lambda: effects() == [first, last])


@pytest.mark.full
def test_a_message_in_a_former_queue_does_not_lead_to_an_excluded_one(stack, job):
    excluded = job.enqueue()
    moved = job.enqueue_many([{}] * 2)
    get_broker()._send([Outgoing("guest.long", str(each.id), "batching.job") for each in moved])
    start(stack, "--no-dispatcher", "--queues=guest.long", **PROJECT)
    wait_until(lambda: moved[1].id in effects())
    assert excluded.id not in effects()


@pytest.mark.full
def test_a_message_without_an_operation_becomes_a_dead_letter(stack, job):
    job.enqueue()
    get_broker().publish([Envelope(unknown := uuid.uuid4(), "batching.job")])
    job.enqueue()
    start(stack, **PROJECT)
    assert count_tasks() == 1
    assert str(unknown).encode() in bytes(wait_until(DeadLetter.objects.first).body)


@pytest.mark.full
@pytest.mark.parametrize(
    "obstacle",
    [
        "signal task_postrun",
        "signal task_received",
        "setting SEKALI_WORKER_EVENTS",
        "setting SEKALI_WORKER_REMOTE_CONTROL",
        "rate_limit",
    ],
)
def test_what_relies_on_tasks_gets_one_per_attempt(stack, job, obstacle):
    for _ in range(3):
        job.enqueue()
    start(stack, "--no-dispatcher", BATCH_OBSTACLE=obstacle, **PROJECT)
    assert count_tasks() == 3


@pytest.mark.full
@pytest.mark.parametrize(("options", "tasks"), [([], 1), (["--max-tasks-per-child=9"], 3)])
def test_a_limit_of_tasks_per_child_counts_attempts(stack, job, options, tasks):
    for _ in range(3):
        job.enqueue()
    env = {**stack.env, **PROJECT, "GUEST_REDIS_URL": stack.broker_url}
    command = platform_commands.worker(env, concurrency=1)
    argv = ["sekali.celery" if word == "config" else word for word in command.argv]
    stack.workers.append(stack.process(replace(command, argv=[*argv, *options])).start())
    assert count_tasks() == tasks


@pytest.mark.full
def test_flower_can_ask_a_running_worker_for_every_task(stack, job):
    start(stack, "--no-dispatcher", **PROJECT)
    with Celery(broker=stack.broker_url, set_as_current=False, fixups=[]) as flower:
        flower.conf.update(control_exchange="sekali.celery")
        with flower.connection_for_write(stack.broker_url) as connection:
            assert flower.control.enable_events(
                reply=True, limit=1, timeout=60, connection=connection
            )
    handles = job.enqueue_many([{}] * 3)
    get_broker().publish([Envelope(handle.id, "batching.job") for handle in handles])
    assert count_tasks() == 3


@pytest.mark.full
def test_on_threads_flower_sees_each_attempt_of_a_shared_task(stack, job):
    port = stack.lab.port()
    django(stack, "sekali_flower", f"--port={port}", FLOWER_BASIC_AUTH="a:b", **PROJECT)
    worker = start(stack, "--no-dispatcher", "--threads=1", **PROJECT)
    wait_until(lambda: "Events of group {task} enabled" in worker.output())
    handles = job.enqueue_many({"action": action} for action in ("", "refuse", "", "hang"))
    get_broker().publish([Envelope(handle.id, "batching.job") for handle in handles])
    states = "SUCCESS", "FAILURE", "SUCCESS", "STARTED"
    expected = {str(h.id): ("batching.job", s) for h, s in zip(handles, states, strict=True)}

    def shown():
        tasks = httpx.get(f"http://{HOST}:{port}/api/tasks", auth=("a", "b"), timeout=60).json()
        return {id: (task["name"], task["state"]) for id, task in tasks.items()}

    wait_until(lambda: answers(f"http://{HOST}:{port}/healthcheck") and shown() == expected)
    assert {row.result["task"] for row in jobs() if row.result} == {str(handles[0].id)}


@pytest.mark.full
def test_a_thread_takes_no_message_once_its_process_is_stopping(stack, job):
    for action in ("", "stop", ""):
        job.enqueue(action)
    start(stack, "--no-dispatcher", "--threads=1", **PROJECT)
    first, stopping, last = (row.result["task"] for row in ended())
    assert first == stopping != last


@pytest.mark.parametrize(
    ("per_connection", "soft_time_limit", "attempt_takes", "broker_takes", "made"),
    [
        *((0, 60, 0.075, 0, 4), (0, 10, 0.03, 0, 2), (0, 60, 0, 0.375, 1), (0, 60, 0, 0.625, 0)),
        *((0.5, 10, 0.075, 0, 4), (4, 10, 0.3, 0, 4), (100, 10, 0.3, 0, 7)),
    ],
)
def test_attempts_start_only_early_in_a_task(
    broker, monkeypatch, per_connection, soft_time_limit, attempt_takes, broker_takes, made
):
    """By a simulated clock. A message that comes too late goes back to the queue."""
    attempts, takes, take = [], [], get_broker().take
    clock = SimpleNamespace(
        monotonic=lambda: len(attempts) * attempt_takes + len(takes) * broker_takes
    )
    monkeypatch.setattr(batches, "time", clock)
    monkeypatch.setattr(batches, "_needs_task_per_attempt", lambda _: False)
    monkeypatch.setattr(
        get_broker(), "take", lambda kind: (takes.append(m) or m for m in take(kind))
    )
    ids = [uuid.uuid4() for _ in range(10)]
    get_broker().publish([Envelope(id, KIND) for id in ids])
    limits = {"soft_time_limit": soft_time_limit, "time_limit": 2 * soft_time_limit}
    task = SimpleNamespace(name=KIND, queue=KIND, threads_per_connection=per_connection, **limits)
    task.request = Context(delivery_info={"routing_key": KIND})
    batches.continue_task(task, 0, attempts.append)
    assert attempts == ids[:made]
    assert get_broker().count_ready(KIND) == 10 - made


@pytest.fixture
def item(broker):
    """A message as Sekali sends it."""
    get_broker().publish([Envelope(uuid.uuid4(), KIND)])
    with broker.client() as client:
        return client.rpop(KIND)


def test_other_messages_stay_for_celery(broker, item):
    others = [
        b"\xff garbage",
        message_of(uuid.uuid4(), KIND).as_item,
        item.replace(KIND.encode(), KIND.encode() + b"2"),
        item + b" " * 2_000_000,
    ]
    with broker.client() as client:
        client.lpush(KIND, *others, item)
        for other in others:
            assert not list(get_broker().take(KIND))
            assert client.rpop(KIND) == other
    assert next(get_broker().take(KIND)).id.encode() in item


@pytest.mark.parametrize(
    ("part", "damage"), [(b"}}", b""), (b'"id": "', b'"id": "x'), (b'"sent_at"', b'"other"')]
)
def test_a_damaged_message_is_kept_whole(broker, item, part, damage):
    with broker.client() as client:
        client.lpush(KIND, damaged := item.replace(part, damage))
        assert not list(get_broker().take(KIND))
        assert client.rpop(DEAD_LETTER).endswith(b"\n" + damaged)


def test_an_outage_ends_the_batch(broker):
    broker.kill()
    assert not list(get_broker().take(KIND))
    assert get_broker().paused
