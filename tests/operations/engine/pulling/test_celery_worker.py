"""The project's own ``celery worker`` runs operations beside its tasks."""

import pytest
from celery import Celery

from deploy.local import platform_commands
from operations.engine.broker import get_broker, selection
from operations.engine.broker.messages import Outgoing, queue_name
from operations.engine.broker.sending import CeleryBroker, carries_wake_ups
from operations.models import Node, Operation
from operations.store.controls import workers
from tests.lab.accepting import accept
from tests.lab.waiting import PATIENCE, wait_until
from tests.operations.engine.pulling.threaded.helpers import at_gate, ended, jobs

APPS = f"tests.lab.scripted,{__package__}.threaded,{__package__}.beside"
LOCAL, SPLIT = "scripted.local", "scripted.split"


def start(stack, *options, **env):
    arguments = "worker", "-c1", "-lINFO", "--without-mingle", "--without-gossip", *options
    command = platform_commands.celery({**stack.env, "EXTRA_APPS": APPS, **env}, *arguments)
    stack.workers.append(stack.process(command, lambda worker: "ready." in worker.output()))
    return stack.workers[-1].start()


def queues_read():
    return set(wait_until(Node.objects.exclude(queues=[]).first).queues)


@pytest.mark.parametrize(
    ("configuration", "sekali_url", "is_used"),
    [
        ({"broker_url": "redis://host/1"}, None, True),
        ({"broker_url": "amqps://host"}, None, True),
        ({"broker_url": "sentinel://a;sentinel://b"}, "sentinel://b;sentinel://a", True),
        ({"broker_url": "redis://:secret@host"}, "redis://host:6379?db=0", True),
        ({"broker_url": "redis://host/19"}, "redis://host/1", False),
        ({"broker_url": "redis://host/1", "task_always_eager": True}, None, False),
        ({"broker_url": "sqs://"}, None, False),
        ({"broker_url": "memory://"}, None, False),
    ],
)
def test_which_application_carries_wake_ups(
    settings, monkeypatch, configuration, sekali_url, is_used
):
    for name in ("BROKER_URL", "SEKALI_BROKER_URL", "CELERY_BROKER_URL"):
        monkeypatch.delenv(name, raising=False)
    settings.SEKALI_BROKER_URL = sekali_url
    with Celery(set_as_current=False, fixups=[], changes=configuration) as app:
        assert carries_wake_ups(app) is is_used


@pytest.mark.slow
def test_tasks_and_operations_in_one_child_keep_their_own_settings(stack):
    worker = start(stack, ANNOTATE="1")
    send = selection.application().send_task
    for number in range(1, 3):
        (row,) = ended(jobs("looking", app="beside"))
        assert row.result == {"has_timeout": True, "is_changed": False, "ignores_sigterm": True}
        send("beside.look")
        wait_until(lambda number=number: worker.output().count("The task sees") == number)
    seen = "{'has_timeout': False, 'is_changed': False, 'ignores_sigterm': False}"
    assert worker.output().count(f"The task sees {seen}") == 2
    assert len(worker.events("attempt_finished")) == 2
    assert "Task operation:" not in worker.output()
    assert "Task beside.look" in worker.output()
    wait_until(lambda: any(each.serves("sekali_worker", LOCAL) for each in workers.running()))


@pytest.mark.slow
def test_neither_backlog_starves_the_other(stack):
    backlog = [accept(script=["sleep:0.3"]) for _ in range(100)]
    for _ in range(100):
        selection.application().send_task("beside.pause")
    worker = start(stack)
    done = Operation.objects.filter(pk__in=backlog, state="done")
    wait_until(lambda: done.count() >= 3 <= worker.output().count("The task has paused"))
    assert done.count() < 50 > worker.output().count("The task has paused")


@pytest.mark.slow
@pytest.mark.in_ci("prefetching")
@pytest.mark.parametrize("env", [{}, {"NO_PREFETCH": "1"}], ids=["prefetching", "one at a time"])
def test_short_tasks_and_short_operations_share_the_worker(stack, env):
    """With a whole turn after each task, the operations would be done long before the tasks."""
    jobs("looking", 300, app="beside")
    for _ in range(40):
        selection.application().send_task("beside.look")
    worker = start(stack, **env)
    wait_until(lambda: worker.output().count("The task sees") == 40)
    assert 0 < worker.output().rpartition("The task sees")[0].count("attempt_finished") < 200


@pytest.mark.parametrize("priority", [None, 5])
def test_wake_ups_have_the_default_priority_of_tasks(broker, priority):
    changes = {"broker_url": broker.url, "task_default_priority": priority}
    with Celery(set_as_current=False, fixups=[], changes=changes) as app:
        sender = CeleryBroker(app)
        sender._send([Outgoing(LOCAL, "id", LOCAL)])
        assert sender.count_ready(LOCAL) == 1
        with app.connection_for_read() as connection:
            message = connection.default_channel.basic_get(queue_name(LOCAL), no_ack=True)
        for _, closing in sender._idle:
            closing.close()
    assert message.properties["priority"] == (priority or 0)


@pytest.mark.slow
@pytest.mark.in_ci("named", "threads")
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        pytest.param(["-Q", "celery"], set(), id="tasks"),
        pytest.param(["-Q", queue_name(LOCAL)], {LOCAL}, id="named"),
        pytest.param(["-X", queue_name(LOCAL)], {SPLIT}, id="excluded"),
        pytest.param(["-P", "threads"], set(), id="threads"),
        pytest.param(["-P", "threads", "-Q", queue_name(SPLIT)], {SPLIT}, id="named-on-threads"),
        pytest.param(["-P", "solo", "-Q", queue_name(SPLIT)], {SPLIT}, id="named-on-solo"),
    ],
)
def test_its_options_choose_the_operations(stack, options, expected):
    start(stack, *options)
    read = queues_read()
    assert {kind for kind in (LOCAL, SPLIT) if queue_name(kind) in read} == expected
    for kind in expected:
        assert ended(Operation.objects.filter(pk=accept(kind)))[0].state == "done"


@pytest.mark.slow
def test_wake_ups_do_not_pile_up_without_a_prefetch_limit(stack, tmp_path):
    start(stack, NO_PREFETCH_LIMIT="1", WORKER_REMOTE_CONTROL="1")
    row = jobs("calling", gate=(gate := tmp_path / "gate")).get()
    at_gate(gate, 1)
    get_broker()._send([Outgoing(row.kind, str(row.id), row.kind)] * 20)
    wait_until(lambda: not get_broker().count_ready(row.kind))
    inspector = selection.application().control.inspect(timeout=PATIENCE, limit=1)
    assert [len(each) for each in inspector.reserved().values()] == [1]


@pytest.mark.release
def test_a_spawned_child_runs_operations_and_reports_them(stack):
    app, seen = selection.application(), []
    with app.connection_for_read() as connection:
        receiver = app.events.Receiver(connection, handlers={"task-succeeded": seen.append})
        with receiver.consumer_context(wakeup=False) as (listening, _, _):
            start(stack, "-E", SPAWN="1")
            id = accept()
            wait_until(lambda: listening.drain_events(timeout=PATIENCE) or seen)
    assert seen[0]["uuid"] == str(id)
