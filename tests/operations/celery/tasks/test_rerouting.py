"""After a task's route is corrected, its calls leave a queue that no worker reads."""

import pytest
from django.db.models import F

from operations import testing
from operations.celery.dispatcher import dispatching, rerouting
from operations.models import Operation
from operations.store.waiting import delivery
from tests.lab.nodes import add_node
from tests.operations.celery import tasks
from tests.operations.celery.tasks.echo_app import app, echo, make_overdue, take, tasks_in
from tests.operations.engine.broker.conftest import rabbit_server
from tests.operations.operators.controls.pausing import kinds

__all__ = ["app", "echo", "rabbit_server"]

pytestmark = pytest.mark.slow


def deploy(app, routes=None, *, reads=("media",)):
    app.conf.task_routes = routes or {"echo": {"queue": "media"}}
    add_node(queues=list(reads))


def rescue(app):
    """Search once, and return the messages that reach the new queue."""
    Operation.objects.filter(state="pending").update(due_at=F("sent_at"))
    dispatching.resend_lost(["celery:echo"])
    dispatching._send({"celery:echo"})
    return take(app, "media")


def test_waiting_calls_follow_the_corrected_route_in_order(app, echo, caplog):
    ids = [echo.delay(number).id for number in range(3)]
    deploy(app)
    assert [each.headers["id"] for each in rescue(app)] == ids
    assert set(Operation.objects.values_list("queue", flat=True)) == {"media"}
    (line,) = [each for each in caplog.records if each.msg.startswith("calls_rerouted")]
    assert (line.task, line.count) == ("echo", 3)


def test_a_router_gets_the_arguments_and_may_fail(app, echo):
    for size in (1, 0, 100):
        echo.delay(size)
    deploy(app, [lambda _name, args, *_, **__: {"queue": "media"} if 1 / args[0] < 1 else None])
    assert [each.decode()[0] for each in rescue(app)] == [[100]]


@pytest.mark.parametrize("reads", [["celery", "media"], ["other"]], ids=["old", "not the new"])
def test_a_call_moves_only_from_an_unread_queue_to_a_read_one(app, echo, reads):
    echo.delay()
    deploy(app, reads=reads)
    assert rescue(app) == []


def test_a_call_stays_in_a_paused_queue(app, echo):
    echo.delay()
    deploy(app)
    kinds("pause", "--queue=celery", "--reason=It is down")
    assert rescue(app) == []


def test_a_call_stays_while_a_plain_worker_may_be_reading_its_queue(app, echo):
    echo.delay()
    deploy(app)
    for _ in range(2):  # that worker takes the call's message, and then the probe
        assert take(app)
        assert rescue(app) == []
    assert tasks_in(rescue(app)) == ["echo"]


@pytest.mark.release
def test_a_call_leaves_a_queue_that_was_deleted_from_rabbitmq(app, echo, rabbit_server):
    rabbit_server.recover()
    app.conf.update(broker_url=rabbit_server.url, task_routes={"echo": {"queue": "retired"}})
    echo.delay()
    with rabbit_server.connect() as connection:
        connection.channel().queue_delete("retired")
    del app.amqp.queues["retired"]
    deploy(app)
    make_overdue()
    assert dispatching.resend_lost(["celery:echo"]) == 1
    assert Operation.objects.get().queue == "media"


def test_calls_that_stay_hide_no_later_ones(app, echo, monkeypatch):
    monkeypatch.setattr(rerouting, "BATCH", 2)
    for _ in range(3):
        echo.apply_async(queue="celery")
    routed = echo.delay()
    deploy(app)
    Operation.objects.update(due_at=F("sent_at"))
    assert [dispatching.resend_lost(["celery:echo"]) for _ in range(3)] == [0, 1, 0]
    assert Operation.objects.get(queue="media").task_id == routed.id


def test_each_search_checks_one_queue_and_stays_while_whole_batches_move(app, echo, monkeypatch):
    monkeypatch.setattr(rerouting, "BATCH", 2)
    for queue in ("a", "b", "z"):
        echo.apply_async(queue=queue)
    deploy(app)

    def search(new_calls=0):
        app.conf.task_routes = {"echo": {"queue": "celery"}}
        for _ in range(new_calls):
            echo.delay()
        app.conf.task_routes = {"echo": {"queue": "media"}}
        Operation.objects.exclude(sent_at=None).update(due_at=F("sent_at"))
        return dispatching.resend_lost(["celery:echo"])

    assert [search(3), search(), search(), search()] == [0, 0, 2, 1]
    assert [search(1), search(), search(), search()] == [0, 0, 0, 1]


def test_a_call_is_not_moved_with_the_payload_from_before_a_merge(app, echo):
    echo.delay()
    make_overdue()
    (row,) = delivery.read_for_publishing([Operation.objects.get().pk])
    Operation.objects.update(version=F("version") + 1)
    assert not delivery.reroute(row, "media")


@pytest.mark.parametrize(
    ("by_caller", "by_retries", "moves"),
    [
        ({}, [{}], True),
        ({}, [{"time_limit": 60}, {}], True),
        ({}, [{"throw": False}], True),
        ({"queue": "celery"}, [], False),
        ({"queue": "celery"}, [{}, {}], False),
        ({"queue": "celery"}, [{"throw": False}, {}], False),
        ({}, [{"queue": "celery"}], False),
        ({}, [{"queue": "gpu"}, {}], False),
    ],
)
def test_a_retry_moves_unless_its_queue_was_ever_chosen(app, by_caller, by_retries, moves):
    def echo(self, step):
        self.retry([step + 1], countdown=0, **by_retries[step])

    tasks.declare(app, echo, name="echo", bind=True).apply_async([0], **by_caller)
    for _ in by_retries:
        testing.drain(once=True)
    dispatching._send({"celery:echo"})
    assert Operation.objects.get(state="pending").sent_at
    deploy(app)
    assert [each.decode()[0] for each in rescue(app)] == [[len(by_retries)]] * moves
    assert (Operation.objects.get(state="pending").queue == "media") is moves
