"""Behaviour that is special to RabbitMQ."""

import contextlib
import sys
import uuid
from collections.abc import Iterator
from urllib.parse import urlsplit

import amqp
import pytest
from django.conf import LazySettings
from django.utils import timezone

from deploy.local.ports import HOST
from operations.broker import BrokerUnavailable, get_broker
from operations.broker.interface import Broker
from operations.broker.queue_names import DEAD_LETTER
from operations.broker.rabbitmq import DEAD_LETTER_EXCHANGE, RabbitBroker, _dead_message
from operations.dead_letters.recorder import Recorder
from operations.diagnostics.doctor.servers import check_broker
from operations.models import DeadLetter, Operation
from operations.states.messages import Envelope
from tests.lab.accepting import accept
from tests.lab.processes import Stack
from tests.lab.proxy import Proxy
from tests.lab.rabbitmq import RabbitServer
from tests.lab.services import Lab, ValkeyServer
from tests.lab.threads import together
from tests.lab.waiting import wait_until
from tests.operations.broker.bad_messages import DEAD_QUEUE, KIND, QUEUE
from tests.operations.broker.conftest import empty

pytestmark = [pytest.mark.slow, pytest.mark.new_database]


@pytest.fixture
def rabbit(rabbit_server: RabbitServer, settings: LazySettings) -> Iterator[RabbitServer]:
    """An empty RabbitMQ as the broker of this process."""
    empty(rabbit_server)
    settings.SEKALI_BROKER_URL = rabbit_server.url
    yield rabbit_server
    rabbit_server.recover()


@pytest.fixture
def broker(rabbit: RabbitServer) -> Broker:
    return get_broker()


def test_more_threads_than_connections_publish(broker: Broker) -> None:
    together(80, lambda _: broker.publish([Envelope(uuid.uuid4(), KIND, timezone.now())]))
    wait_until(lambda: broker.count_ready(KIND) >= 80)


@pytest.mark.release
@pytest.mark.django_db(transaction=True)
def test_a_message_survives_a_restart(rabbit: RabbitServer, broker: Broker) -> None:
    accept(KIND)
    rabbit.restart()
    wait_until(lambda: _count(broker) == 1, timeout=10)


@pytest.mark.release
def test_a_worker_starts_although_its_first_event_is_never_confirmed(
    rabbit: RabbitServer, stack: Stack
) -> None:
    with Proxy(rabbit.url) as wire:
        wire.drop_request(b"worker.online")
        worker = stack.add_worker(env={"BROKER_URL": wire.url})
        wait_until(lambda: any(b"worker.heartbeat" in request for request in wire.requests))
        # A worker that waited would have lost its connections, and then sent the event again.
        assert "Connection to broker lost" not in worker.output()
        assert not any(b"worker.online" in request for request in wire.requests)


def _count(broker: Broker) -> int | None:
    try:
        return broker.count_ready(KIND)
    except BrokerUnavailable:
        return None


@pytest.mark.django_db(transaction=True)
def test_nodes_are_one_broker(rabbit: RabbitServer, settings: LazySettings, lab: Lab) -> None:
    """The next one is used at once if the first refuses connections."""
    down = f"amqp://{HOST}:{lab.port()}//"
    settings.SEKALI_BROKER_URL = f"{down};{rabbit.url}"
    assert list(check_broker()) == []
    assert get_broker().count_ready(KIND) == 0
    with pytest.raises(BrokerUnavailable):
        RabbitBroker(f"{down};{down}").ping()


@pytest.mark.django_db(transaction=True)
def test_a_publish_that_is_not_confirmed_in_time_fails(
    rabbit: RabbitServer, settings: LazySettings
) -> None:
    """A broker without memory accepts no message; a frozen one does not answer."""
    envelope = Envelope(accept(KIND), KIND)
    settings.SEKALI_PUBLISH_TIMEOUT = 1
    settings.SEKALI_BROKER_URL = rabbit.url.removesuffix(
        "/"
    )  # another spelling, for new connections
    broker = get_broker()
    rabbit.evaluate("vm_memory_monitor:set_vm_memory_high_watermark(0.00001).")
    try:
        wait_until(lambda: not _publishes(broker, envelope), timeout=10)
        assert not _publishes(broker, envelope)
    finally:
        rabbit.evaluate("vm_memory_monitor:set_vm_memory_high_watermark(0.6).")
    wait_until(lambda: _publishes(broker, envelope), timeout=10)
    rabbit.stop()
    assert not _publishes(broker, envelope)
    rabbit.cont()
    wait_until(lambda: _publishes(broker, envelope), timeout=10)


def _publishes(broker: Broker, envelope: Envelope) -> bool:
    try:
        broker.publish([envelope])
    except BrokerUnavailable:
        return False
    return True


@pytest.mark.django_db(transaction=True)
def test_a_deleted_queue_is_declared_again(rabbit: RabbitServer, broker: Broker) -> None:
    """The broker reports the missing queue, and the next publish declares it."""
    envelope = Envelope(accept(KIND), KIND)
    with rabbit.connect() as connection:
        connection.channel().queue_delete(QUEUE)
    assert broker.count_ready(KIND) == 0
    assert not _publishes(broker, envelope)
    assert _publishes(broker, envelope)
    assert broker.count_ready(KIND) == 1
    rabbit.settle()


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("what", ["exchange", "queue"])
def test_a_deleted_dead_letter_exchange_or_queue_is_declared_again(
    rabbit: RabbitServer, broker: Broker, what: str
) -> None:
    """When dead letters are recorded. Until then RabbitMQ keeps rejected messages in their
    queue, and tries to move them later."""
    recorder = Recorder(broker)
    assert recorder.record_if_due() == 0
    with rabbit.connect() as connection:
        channel = connection.channel()
        if what == "exchange":
            channel.exchange_delete(DEAD_LETTER_EXCHANGE)
        else:
            channel.queue_delete(DEAD_QUEUE)
        _looked(recorder)
        channel.basic_publish(amqp.Message(b"garbage", delivery_mode=2), routing_key=QUEUE)
        message = wait_until(lambda: channel.basic_get(QUEUE))
        channel.basic_reject(message.delivery_tag, requeue=False)
    wait_until(lambda: _looked(recorder) and DeadLetter.objects.exists(), timeout=20)
    rabbit.settle()


@pytest.mark.django_db(transaction=True)
def test_headers_of_any_depth_can_be_recorded(rabbit: RabbitServer, broker: Broker) -> None:
    """Otherwise the messages after them could not be recorded."""
    deep: list[object] = []
    for _ in range(3_000):
        deep = [deep]
    with rabbit.connect() as connection:
        channel = connection.channel()
        usual = sys.getrecursionlimit()
        sys.setrecursionlimit(200_000)
        try:
            message = amqp.Message(b"{}", application_headers={"deep": deep}, delivery_mode=2)
            channel.basic_publish(message, routing_key=DEAD_QUEUE)
        finally:
            sys.setrecursionlimit(usual)
        channel.basic_publish(amqp.Message(b"next", delivery_mode=2), routing_key=DEAD_QUEUE)
    recorder = Recorder(broker)
    wait_until(lambda: _looked(recorder) and DeadLetter.objects.count() == 2, timeout=10)
    assert broker.count_ready(DEAD_LETTER) == 0


def _looked(recorder: Recorder) -> bool:
    recorder._next_run = 0
    with contextlib.suppress(BrokerUnavailable):
        recorder.record_if_due()
    return True


@pytest.mark.release
def test_a_worker_finds_the_node_that_accepts_it(
    lab: Lab, database: str, locks: ValkeyServer, cache_server: ValkeyServer, rabbit: RabbitServer
) -> None:
    """The first node is down, and the second one does not know the password."""
    stranger = f"amqp://stranger:secret@{urlsplit(rabbit.url).netloc.rpartition('@')[2]}//"
    url = f"amqp://{HOST}:{lab.port()}//;{stranger};{rabbit.url}"
    with Stack(lab, database, broker_url=url, name="nodes") as stack:
        stack.start(apis=0, sandbox=False)
        id = accept(KIND, publish=False)
        wait_until(lambda: Operation.objects.get(pk=id).state == "done", timeout=30)


@pytest.mark.release
def test_a_second_worker_with_the_same_name_works(
    lab: Lab, database: str, locks: ValkeyServer, cache_server: ValkeyServer, rabbit: RabbitServer
) -> None:
    """Without remote control, since the first worker has the mailbox."""
    with Stack(lab, database, broker_url=rabbit.url, name="twins") as stack:
        stack.start(apis=0, sandbox=False, dispatchers=0)
        first = stack.workers[0]
        twin = stack.process(first.command, lambda worker: "ready." in worker.output())
        twin.log = stack.directory / "twin.log"
        stack.workers.append(twin.start())

        def both_have_worked() -> bool:
            if not Operation.objects.exclude(state="done").exists():
                for _ in range(4):
                    accept(KIND, script=["sleep:0.3"])
            return all(each.events("attempt_finished", outcome="done") for each in stack.workers)

        wait_until(both_have_worked, every=0.2)
        assert twin.events("remote_control_unavailable")


def test_a_late_acknowledgement_does_not_end_the_worker(
    lab: Lab, database: str, locks: ValkeyServer, cache_server: ValkeyServer, rabbit: RabbitServer
) -> None:
    """It only ends the channel. A system check keeps time limits shorter than that."""
    rabbit.evaluate("application:set_env(rabbit, consumer_timeout, 3000).")
    rabbit.evaluate("application:set_env(rabbit, channel_tick_interval, 1000).")
    try:
        with Stack(lab, database, broker_url=rabbit.url, name="overdue") as stack:
            stack.start(apis=0, sandbox=False)
            pid = stack.workers[0].pid
            id = accept(KIND, script=["sleep:7"])
            wait_until(lambda: "PRECONDITION_FAILED" in stack.workers[0].output(), timeout=30)
            wait_until(lambda: Operation.objects.get(pk=id).state == "done", timeout=15)
            other = accept(KIND)
            wait_until(lambda: Operation.objects.get(pk=other).state == "done", timeout=15)
            assert Operation.objects.get(pk=id).attempts == 1
            assert stack.workers[0].is_running
            assert stack.workers[0].pid == pid
    finally:
        rabbit.evaluate("application:set_env(rabbit, consumer_timeout, 60000).")
        rabbit.evaluate("application:set_env(rabbit, channel_tick_interval, 60000).")


def test_a_dead_message_keeps_its_id_when_it_is_delivered_again():
    """RabbitMQ 4.3 counts in a second header."""
    counted = {"x-delivery-count": 1, "x-acquired-count": 2}
    first, again = (amqp.Message(b"x", application_headers=each) for each in ({}, counted))
    first.delivery_info = again.delivery_info = {}
    assert _dead_message(first).id == _dead_message(again).id


@pytest.mark.parametrize("arguments", [{"x-max-priority": 9}, {}])
def test_a_test_finds_no_queue_of_an_earlier_one(rabbit_server, arguments):
    """RabbitMQ refuses to declare an existing queue with other arguments."""
    with rabbit_server.connect() as connection:
        declare = connection.channel().queue_declare
        assert declare("celery", durable=True, arguments=arguments).message_count == 0
