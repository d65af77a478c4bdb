"""The dispatcher sends due operations and lost messages once, and nothing else."""

import json
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import redis
from django.db import connection
from django.db.models import F

from operations import states
from operations.broker import get_broker
from operations.dispatch.dispatcher import Dispatcher
from operations.kinds import registry
from operations.models import BrokerMark, Operation
from operations.states.ending_types import Done
from tests.lab.accepting import accept, backlog
from tests.lab.processes import Stack
from tests.lab.scripted.models import Effect
from tests.lab.services import ValkeyServer
from tests.lab.waiting import wait_until

QUEUE = "scripted.local"

database_only = pytest.mark.usefixtures("database", "every_round_looks_for_losses")

pytestmark = pytest.mark.usefixtures("wide_window")


@pytest.fixture
def client(broker: ValkeyServer) -> Iterator[redis.Redis]:
    with broker.client() as client:
        yield client


def messages(client: redis.Redis, queue: str = QUEUE) -> int:
    return int(client.llen(queue))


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
def test_several_dispatchers_send_each_operation_once(client: redis.Redis) -> None:
    """SKIP LOCKED gives each dispatcher other rows."""
    backlog(300)
    together = threading.Barrier(4)

    def run(_dispatcher: int) -> None:
        try:
            together.wait(60)
            rounds(Dispatcher(get_broker()))
        finally:
            connection.close()

    with ThreadPoolExecutor(4) as dispatchers:
        list(dispatchers.map(run, range(4)))
    assert messages(client) == 300


@database_only
def test_a_backlog_is_not_sent_again(client: redis.Redis) -> None:
    """A long queue is no sign of loss. The broker has one message for each operation."""
    for _ in range(200):
        accept(publish=True)
    hours_later(1)
    assert rounds(Dispatcher(get_broker())) == 0
    assert messages(client) == 200


@database_only
def test_only_the_first_operation_on_a_resource_is_sent(client: redis.Redis) -> None:
    """The others wait in PostgreSQL, not in the broker."""
    ids = [accept(publish=False, on="r") for _ in range(50)]
    dispatcher = Dispatcher(get_broker())
    assert rounds(dispatcher) == 1
    row = states.claim(ids[0], QUEUE, claimed_by="n/1.1#a", fifo=False)
    assert row is not None
    assert rounds(dispatcher) == 0
    woken = states.settle(row, Done(None), retention=registry.get(QUEUE).key_retention)
    assert [envelope.id for envelope in woken] == [ids[1]]


@database_only
def test_a_missing_message_is_sent_again_once_it_is_old(client: redis.Redis) -> None:
    """Only that one, and although its queue is never empty."""
    lost, _ = accept(publish=True), accept(publish=True)
    assert client.rpop(QUEUE) is not None
    dispatcher = Dispatcher(get_broker())
    assert rounds(dispatcher) == 0
    hours_later(1)
    assert rounds(dispatcher) == 1
    assert Operation.objects.latest("sent_at").id == lost


@database_only
def test_a_message_lost_behind_others_is_sent_again_when_these_are_claimed(client):
    ids = [accept(publish=True) for _ in range(3)]
    assert client.lpop(QUEUE) is not None
    dispatcher = Dispatcher(get_broker())
    for _ in range(5):
        hours_later(1)
        rounds(dispatcher)
        if item := client.rpop(QUEUE):
            id = uuid.UUID(json.loads(item)["headers"]["id"])
            if row := states.claim(id, QUEUE, claimed_by="n/1.1#a", fifo=False):
                states.settle(row, Done(None), retention=timedelta(hours=1))
    assert Operation.objects.filter(pk__in=ids, state="done").count() == 3


@database_only
def test_a_wiped_broker_is_filled_again_once(client, settings):
    """What one round cannot send, the next ones do."""
    settings.SEKALI_DISPATCH_BATCH = 10
    backlog(25, QUEUE, sent=True)
    backlog(1, "scripted.fifo", sent=True)
    dispatcher = Dispatcher(get_broker())
    hours_later(1)
    assert rounds(dispatcher) == 26
    hours_later(1)
    assert rounds(dispatcher) == 0
    assert (messages(client), messages(client, "scripted.fifo")) == (25, 1)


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
    assert states.claim(stuck, QUEUE, claimed_by="n/1.1#a", fifo=False) is not None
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
            wait_until(lambda: messages(client) >= 2)
    finally:
        stop.set()
        thread.join(10)
    assert Operation.objects.get(pk=id).sent_at is not None


def all_done(ids: list[uuid.UUID], timeout: float) -> None:
    wait_until(
        lambda: Operation.objects.filter(id__in=ids, state="done").count() == len(ids),
        timeout=timeout,
        message="not all operations are done",
    )
    assert Effect.objects.count() == len(ids)


@pytest.mark.req("A7")
@pytest.mark.full
def test_a_thousand_pending_survive_a_wiped_broker(stack: Stack) -> None:
    """Each effect happens once."""
    backlog(1000, QUEUE)
    ids = list(Operation.objects.values_list("id", flat=True))
    stack.start(apis=0, sandbox=False, workers=0)
    with stack.lab.broker.client() as client:
        wait_until(lambda: messages(client) == len(ids))
    stack.lab.broker.flush()
    stack.scale_workers(1)
    all_done(ids, timeout=40)


@pytest.mark.full
def test_one_missing_message_is_sent_again(stack: Stack) -> None:
    stack.start(apis=0, sandbox=False, workers=0)
    ids = [accept(publish=True, label="x") for _ in range(3)]
    with stack.lab.broker.client() as client:
        assert client.rpop(QUEUE) is not None
    stack.scale_workers(1)
    all_done(ids, timeout=20)


@pytest.mark.full
def test_many_operations_on_one_resource_cost_about_two_deliveries_each(stack: Stack) -> None:
    """A message for a busy resource is dropped, and each end sends one for the next."""
    stack.start(apis=0, sandbox=False, workers=1)
    with stack.lab.broker.client() as client:
        client.config_resetstat()
        ids = [accept(publish=True, on="r", label="x") for _ in range(200)]
        all_done(ids, timeout=40)
        pushes = client.info("commandstats")["cmdstat_lpush"]["calls"]
    assert pushes <= 2.2 * len(ids)
