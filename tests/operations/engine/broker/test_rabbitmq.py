"""Behaviour that is special to RabbitMQ."""

import uuid
from collections.abc import Iterator
from contextlib import suppress

import pytest
from amqp.exceptions import NotFound, PreconditionFailed
from django.conf import LazySettings
from django.utils import timezone

from deploy.local.ports import HOST
from operations.calling.broker.errors import BrokerUnavailable
from operations.engine.broker import get_broker
from operations.engine.broker.interface import Broker
from operations.engine.broker.messages import queue_name
from operations.models import Operation
from operations.operators.diagnostics.doctor.servers import check_broker
from operations.store.waiting.messages import Envelope
from tests.lab.accepting import accept
from tests.lab.bad_messages import KIND, QUEUE
from tests.lab.brokers import declare
from tests.lab.processes import Stack
from tests.lab.rabbitmq import RabbitServer
from tests.lab.services import Lab, ValkeyServer
from tests.lab.threads import together
from tests.lab.waiting import wait_until
from tests.operations.engine.pulling.guest_project import run, start

pytestmark = [pytest.mark.slow, pytest.mark.new_database]


@pytest.fixture
def rabbit(rabbit_server: RabbitServer, settings: LazySettings) -> Iterator[RabbitServer]:
    """An empty RabbitMQ as the broker of this process."""
    declare(rabbit_server)
    settings.SEKALI_BROKER_URL = rabbit_server.url
    yield rabbit_server
    rabbit_server.recover()


@pytest.fixture
def broker(rabbit: RabbitServer) -> Broker:
    return get_broker()


def test_more_threads_than_connections_publish(broker: Broker) -> None:
    together(80, lambda _: broker.publish([Envelope(uuid.uuid4(), KIND, timezone.now())]))
    wait_until(lambda: broker.count_ready(KIND) >= 80)


def test_a_kept_connection_that_the_broker_has_closed_is_replaced(rabbit, broker):
    broker.ping()
    rabbit.close_connections()
    broker.publish([Envelope(uuid.uuid4(), KIND)])
    wait_until(lambda: broker.count_ready(KIND) == 1)


def test_sekalis_own_application_has_quorum_queues(rabbit, stack):
    """A classic queue would be unavailable while its node is down."""
    start(stack, "--queues=guest.long", SEKALI_BROKER_URL=rabbit.url)
    assert run("guest.long").state == "done"
    with rabbit.connect() as connection, pytest.raises(PreconditionFailed, match="quorum"):
        connection.channel().queue_declare(
            queue_name("guest.long"), durable=True, auto_delete=False
        )


def test_sekalis_own_application_declares_no_queues_for_delays(rabbit, stack):
    def has_delays():
        with rabbit.connect() as connection, suppress(NotFound):
            return connection.channel().queue_declare("celery_delayed_0", passive=True)

    start(stack, "--queues=guest.long", SEKALI_BROKER_URL=rabbit.url, CELERY_BROKER_URL=rabbit.url)
    assert not has_delays()
    of_shop = stack.add_celery_worker("--concurrency=1", env={"BROKER_URL": rabbit.url})
    assert has_delays()
    assert "Exchange celery is a direct exchange" in of_shop.output()
    assert f"Exchange {queue_name(KIND)} is a direct exchange" not in of_shop.output()


@pytest.mark.django_db(transaction=True)
def test_nodes_are_one_broker(rabbit: RabbitServer, settings: LazySettings, lab: Lab) -> None:
    """The next one is used at once if the first refuses connections."""
    down = f"amqp://{HOST}:{lab.port()}//"
    settings.SEKALI_BROKER_URL = f"{down};{rabbit.url}"
    assert list(check_broker()) == []
    assert get_broker().count_ready(KIND) == 0
    settings.SEKALI_BROKER_URL = f"{down};{down}"
    with pytest.raises(BrokerUnavailable):
        get_broker().ping()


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
def test_a_wake_up_for_a_missing_queue_declares_nothing(rabbit, broker):
    """The publisher might choose other arguments than the worker, which RabbitMQ would reject."""
    with rabbit.connect() as connection:
        connection.channel().queue_delete(QUEUE)
    accept(KIND)
    assert broker.count_ready(KIND) == 0
    declare(rabbit)
    accept(KIND)
    wait_until(lambda: broker.count_ready(KIND) == 1)


@pytest.mark.release
def test_a_worker_finds_the_node_that_accepts_it(
    lab: Lab, database: str, locks: ValkeyServer, cache_server: ValkeyServer, rabbit: RabbitServer
) -> None:
    """The first node is down."""
    url = f"amqp://{HOST}:{lab.port()}//;{rabbit.url}"
    with Stack(lab, database, broker_url=url, name="nodes") as stack:
        stack.start(apis=0, sandbox=False)
        id = accept(KIND, publish=False)
        wait_until(lambda: Operation.objects.get(pk=id).state == "done", timeout=30)


def test_an_attempt_may_outlast_the_consumer_timeout(
    lab: Lab, database: str, locks: ValkeyServer, cache_server: ValkeyServer, rabbit: RabbitServer
) -> None:
    """Its wake-up is acknowledged when the turn begins."""
    rabbit.evaluate("application:set_env(rabbit, consumer_timeout, 3000).")
    rabbit.evaluate("application:set_env(rabbit, channel_tick_interval, 1000).")
    try:
        with Stack(lab, database, broker_url=rabbit.url, name="overdue") as stack:
            stack.start(apis=0, sandbox=False)
            pid = stack.workers[0].pid
            id = accept(KIND, script=["sleep:7"])
            wait_until(lambda: Operation.objects.get(pk=id).state == "done")
            other = accept(KIND)
            wait_until(lambda: Operation.objects.get(pk=other).state == "done")
            assert Operation.objects.get(pk=id).attempts == 1
            assert "PRECONDITION_FAILED" not in stack.workers[0].output()
            assert stack.workers[0].pid == pid
    finally:
        rabbit.evaluate("application:set_env(rabbit, consumer_timeout, 60000).")
        rabbit.evaluate("application:set_env(rabbit, channel_tick_interval, 60000).")


@pytest.mark.parametrize("arguments", [{"x-max-priority": 9}, {}])
def test_a_test_finds_no_queue_of_an_earlier_one(rabbit_server, arguments):
    """RabbitMQ refuses to declare an existing queue with other arguments."""
    with rabbit_server.connect() as connection:
        declare = connection.channel().queue_declare
        assert declare("celery", durable=True, arguments=arguments).message_count == 0
