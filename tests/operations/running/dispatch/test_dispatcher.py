"""Workers are woken for due work that has no taker, and queues stay short."""

import json
import threading
import uuid
from collections.abc import Iterator
from datetime import timedelta
from types import SimpleNamespace

import pytest
import redis
from django.db import connection
from django.db.models import F

from operations import operation
from operations.definitions import registry
from operations.engine.broker import get_broker
from operations.engine.broker import waker as wake_ups
from operations.models import BrokerMark, Operation, RateStart
from operations.running.dispatch.dispatcher import Dispatcher
from operations.store.claiming import claims
from operations.store.ending import settlement
from operations.store.ending.ending_types import Done
from operations.store.waiting.messages import Envelope
from tests.lab.accepting import accept, backlog
from tests.lab.processes import Stack
from tests.lab.scripted.models import Effect
from tests.lab.scripted.operations import local
from tests.lab.services import ValkeyServer
from tests.lab.waiting import wait_until
from tests.operations.store.steps import pull

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]

QUEUE = "scripted.local"
#: How many wake-ups a queue holds by default.
FEW = 4

database_only = pytest.mark.usefixtures("database", "every_round_looks_for_losses")


@pytest.fixture
def client(broker: ValkeyServer) -> Iterator[redis.Redis]:
    with broker.client() as client:
        yield client


def messages(client: redis.Redis, queue: str = QUEUE) -> int:
    return int(client.llen(f"sekali.op.{queue}"))


@pytest.fixture
def every_round_looks_for_losses(settings):
    """No time passes for the dispatcher in this process, except by ``hours_later``."""
    settings.SEKALI_LOST_MESSAGE_INTERVAL = 0
    settings.SEKALI_LOST_MESSAGE_AGE = 1800


def hours_later(hours):
    time = timedelta(hours=hours)
    Operation.objects.update(sent_at=F("sent_at") - time, due_at=F("due_at") - time)


def rounds(dispatcher):
    """Make enough rounds to find any loss. Returns how many messages they sent."""
    return sum(dispatcher.round() for _ in range(3))


@database_only
def test_a_backlog_without_workers_keeps_its_queue_short(client: redis.Redis) -> None:
    """However many callers and rounds there are."""
    backlog(300)
    dispatcher = Dispatcher(get_broker())
    assert rounds(dispatcher) == FEW
    for _ in range(20):
        local.enqueue()
        assert rounds(dispatcher) == 0
    assert messages(client) <= 2 * FEW


@database_only
def test_callers_wake_workers_until_messages_wait(client: redis.Redis) -> None:
    handles = [local.enqueue() for _ in range(20)]
    named = [
        json.loads(item)["headers"]["id"] for item in client.lrange(f"sekali.op.{QUEUE}", 0, -1)
    ]
    assert named[::-1] == [str(handle.id) for handle in handles[:FEW]]
    client.delete(f"sekali.op.{QUEUE}")
    local.enqueue()
    assert messages(client) == 1


@database_only
def test_a_full_queue_has_a_place_for_each_further_kind(client, monkeypatch):
    monkeypatch.setattr("operations.engine.broker.wake_ups.SHARED_INTERVAL", 3600)
    jobs = [operation(f"t.{name}", queue="shared")(lambda: None) for name in "abc"]
    for job in jobs:
        for _ in range(10):
            job.enqueue()
    kinds = [
        json.loads(item)["headers"]["task"] for item in client.lrange("sekali.op.shared", 0, -1)
    ]
    assert kinds[::-1] == [f"operation:t.{name}" for name in "a" * FEW + "bc"]


@database_only
def test_a_busy_kind_does_not_fill_the_places_of_idle_ones(client, monkeypatch):
    """A job of another kind would wait for a job of the busy one for each message before it."""
    monkeypatch.setattr("operations.engine.broker.wake_ups.SHARED_INTERVAL", 0)
    busy, other, *_ = [operation(f"t.{n}", queue="shared")(lambda: None) for n in range(13)]
    for _ in range(20):
        busy.enqueue()
    assert messages(client, "shared") == FEW
    dispatcher = Dispatcher(get_broker())
    for _ in range(10):  # a worker takes a message, runs a long job, and sends the message on
        client.rpop("sekali.op.shared")
        row = pull("t.0")
        get_broker().wake([Envelope(row.id, "t.0")] * FEW)
        rounds(dispatcher)
        get_broker().wake([Envelope(row.id, "t.0")])
    assert messages(client, "shared") <= FEW + 1
    other.enqueue()
    rounds(dispatcher)
    assert any(b"t.1" in item for item in client.lrange("sekali.op.shared", -FEW - 2, -1))


@database_only
@pytest.mark.parametrize("is_guarded", [True, False])
def test_a_kind_that_loses_its_place_gets_another_whichever_tenant_was_served(
    client, monkeypatch, is_guarded
):
    if not is_guarded:
        monkeypatch.setattr(wake_ups, "last_starts", dict)
    busy, job = (operation(name, queue="shared")(lambda: None) for name in ("t.busy", "t.job"))
    busy.enqueue_many([{}] * 10)
    _, (second,) = (job.using(scope=scope).enqueue_many([{}]) for scope in "ab")
    client.lpush("sekali.op.shared", "of another sender")
    dispatcher = Dispatcher(get_broker())
    assert rounds(dispatcher) == 2
    assert claims.claim(second.id, "t.job", claimed_by="w", fifo=False)
    assert rounds(dispatcher) == is_guarded


@database_only
def test_operations_with_their_own_messages_are_left_to_them(client: redis.Redis) -> None:
    """Until those are overdue. Earlier releases send such messages."""
    ids = [accept(publish=True) for _ in range(3)]
    client.delete(f"sekali.op.{QUEUE}")
    dispatcher = Dispatcher(get_broker())
    assert (rounds(dispatcher), pull()) == (0, None)
    hours_later(1)
    assert rounds(dispatcher) == 3
    assert pull().id == ids[0]


@database_only
def test_only_the_first_operation_on_a_resource_is_sent(client: redis.Redis) -> None:
    """The others wait in PostgreSQL, not in the broker."""
    ids = [accept(publish=False, on="r") for _ in range(50)]
    dispatcher = Dispatcher(get_broker())
    assert rounds(dispatcher) == 1
    row = claims.claim(ids[0], QUEUE, claimed_by="n/1.1#a", fifo=False)
    assert row is not None
    client.delete(f"sekali.op.{QUEUE}")
    assert rounds(dispatcher) == 0
    woken = settlement.settle(row, Done(None), retention=registry.get(QUEUE).key_retention)
    assert [envelope.id for envelope in woken] == [ids[1]]


@database_only
def test_a_message_lost_in_a_shared_queue_is_sent_again_ever_more_rarely(client, monkeypatch):
    """But only while workers take other messages from that queue."""
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(wake_ups, "time", SimpleNamespace(monotonic=lambda: clock.now))
    for name in ("t.busy", "t.lost"):
        operation(name, queue="shared")(lambda: None)
        backlog(30, name)
    client.lpush("sekali.op.shared", "of another sender")
    dispatcher = Dispatcher(get_broker())
    assert rounds(dispatcher) == 2

    def resent_after(seconds, *, with_workers):
        client.ltrim("sekali.op.shared", -1, -1)
        clock.now += seconds
        if with_workers:
            assert pull("t.busy")
        dispatcher.round()
        return any(b"t.lost" in item for item in client.lrange("sekali.op.shared", 0, -1))

    assert not resent_after(10_000, with_workers=False)
    found = [resent_after(seconds, with_workers=True) for seconds in (1, 1799, 1, 1)]
    assert found == [True, False, True, False]


@database_only
def test_a_rate_that_has_room_again_gets_a_message_in_a_shared_queue(client):
    """The front of its line need not have moved, since lanes take turns."""
    job = operation("t.rated", queue="shared", rate="1/h")(lambda: None)
    _, other = (job.using(scope=scope).enqueue() for scope in "ab")
    client.delete("sekali.op.shared")
    client.lpush("sekali.op.shared", "of another sender")
    dispatcher = Dispatcher(get_broker())
    assert rounds(dispatcher) == 1
    client.ltrim("sekali.op.shared", -1, -1)
    assert claims.claim(other.id, "t.rated", claimed_by="w", fifo=False)
    assert dispatcher.round() == 0
    RateStart.objects.update(until=F("until") - timedelta(hours=1))
    assert rounds(dispatcher) == 1


@database_only
def test_a_wiped_broker_is_filled_again_in_the_next_round(client):
    backlog(25, QUEUE)
    backlog(1, "scripted.fifo")
    dispatcher = Dispatcher(get_broker())
    for _ in range(2):
        client.flushall()
        assert [dispatcher.round(), dispatcher.round()] == [FEW + 1, 0]
        assert (messages(client), messages(client, "scripted.fifo")) == (FEW, 1)


@database_only
def test_a_round_leaves_the_marker_of_an_older_dispatcher_alone(client):
    """Another one would look like a wipe to it."""
    old = BrokerMark.objects.create(number=7, server="a", confirmed_at="2020-01-01T00:00:00Z")
    Dispatcher(get_broker()).round()
    old.refresh_from_db()
    assert (old.number, old.server) == (7, "a")
    assert old.confirmed_at.year > 2020


@database_only
def test_operations_are_rescued_while_the_broker_is_down(broker: ValkeyServer) -> None:
    """Their messages are sent when it is back."""
    stop = threading.Event()
    id = accept(publish=False)
    stuck = accept(publish=True)
    assert claims.claim(stuck, QUEUE, claimed_by="n/1.1#a", fifo=False) is not None
    Operation.objects.filter(pk=stuck).update(due_at="2020-01-01T00:00:00Z")
    broker.kill()

    def run() -> None:
        try:
            Dispatcher(get_broker()).run(stop.wait)
        finally:
            connection.close()

    thread = threading.Thread(target=run)
    thread.start()
    try:
        wait_until(lambda: Operation.objects.get(pk=stuck).state == "pending")
        broker.start()
        with broker.client() as client:
            wait_until(
                lambda: str(id).encode() in b"".join(client.lrange(f"sekali.op.{QUEUE}", 0, -1))
            )
    finally:
        stop.set()
        thread.join(10)


def all_done(ids: list[uuid.UUID], timeout: float) -> None:
    wait_until(
        lambda: Operation.objects.filter(id__in=ids, state="done").count() == len(ids),
        timeout=timeout,
        message="not all operations are done",
    )
    assert Effect.objects.count() == len(ids)


@pytest.mark.req("A7")
def test_a_thousand_pending_survive_a_wiped_broker(stack: Stack) -> None:
    """Each effect happens once."""
    backlog(1000, QUEUE)
    ids = list(Operation.objects.values_list("id", flat=True))
    stack.start(apis=0, sandbox=False, workers=0)
    with stack.lab.broker.client() as client:
        wait_until(lambda: messages(client))
    stack.lab.broker.flush()
    stack.scale_workers(1)
    all_done(ids, timeout=40)


def test_one_missing_message_is_sent_again(stack: Stack) -> None:
    stack.start(apis=0, sandbox=False, workers=0)
    ids = [accept(publish=True, label="x") for _ in range(3)]
    with stack.lab.broker.client() as client:
        assert client.rpop(f"sekali.op.{QUEUE}") is not None
    stack.scale_workers(1)
    all_done(ids, timeout=20)


@pytest.mark.release
def test_many_operations_on_one_resource_cost_about_two_deliveries_each(stack: Stack) -> None:
    """A message for a busy resource is dropped, and each end sends one for the next."""
    stack.start(apis=0, sandbox=False, workers=1)
    with stack.lab.broker.client() as client:
        client.config_resetstat()
        ids = [accept(publish=True, on="r", label="x") for _ in range(200)]
        all_done(ids, timeout=40)
        pushes = client.info("commandstats")["cmdstat_lpush"]["calls"]
    assert pushes <= 2.2 * len(ids)


@database_only
def test_a_worker_is_woken_for_a_batch_that_has_no_taker(client):
    @operation("t.batch", batch=3)
    def count(numbers: list[int]) -> None:
        pass

    count.enqueue_many([1, 2, 3])
    assert Dispatcher(get_broker()).round() == messages(client, "t.batch") > 0
