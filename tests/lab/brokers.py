"""Runs the same tests on Redis and on RabbitMQ."""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache

import pytest
from django.conf import LazySettings

from deploy.local.server_account import server_account
from operations.engine.broker import get_broker
from operations.engine.broker.messages import queue_name
from operations.models import Operation
from tests.lab.accepting import accept
from tests.lab.bad_messages import KIND, Bad
from tests.lab.fixtures import make_available
from tests.lab.processes import Stack
from tests.lab.rabbitmq import RabbitServer, rabbitmq
from tests.lab.services import Lab, ValkeyServer
from tests.lab.waiting import wait_until


@dataclass
class Platform:
    """A stack on one of the brokers. The test starts its processes."""

    stack: Stack
    server: ValkeyServer | RabbitServer

    @property
    def is_redis(self) -> bool:
        return isinstance(self.server, ValkeyServer)

    def send(self, bad: Bad, queue: str = KIND) -> None:
        """Put a message into a queue, unchanged."""
        if isinstance(self.server, ValkeyServer):
            with self.server.client() as client:
                client.lpush(queue_name(queue), bad.as_item)
            return
        with self.server.connect() as connection:
            bad.publish(connection.channel(), queue_name(queue))

    def count_ready(self, queue: str) -> int:
        """Messages that wait in a queue."""
        return get_broker().count_ready(queue)

    def works(self, timeout: float = 15) -> None:
        """Check that a new operation is done within so many seconds."""
        id = accept(KIND)
        wait_until(
            lambda: Operation.objects.get(pk=id).state == "done",
            timeout=timeout,
            message="the platform does not work any more",
        )


@cache
def _the_rabbit(lab: Lab, session: pytest.Session) -> RabbitServer:
    """One node for the session. A fixture would start one for each module that imports it."""
    server = rabbitmq(lab, server_account())
    session.addfinalizer(server.close)
    return server


@pytest.fixture
def rabbit_server(request: pytest.FixtureRequest, lab: Lab) -> RabbitServer:
    """A running RabbitMQ without the queues of earlier tests, whose arguments may differ."""
    server = _the_rabbit(lab, request.session)
    server.recover()
    server.delete_queues(keep=[])
    return server


def declare(server: RabbitServer, queue: str = KIND) -> None:
    """Create an operation's queue as the shop's workers do. Publishers declare nothing."""
    with server.connect() as connection:
        connection.channel().queue_declare(
            queue_name(queue), durable=True, auto_delete=False, arguments={"x-queue-type": "quorum"}
        )


@pytest.fixture(params=["redis", pytest.param("rabbitmq", marks=pytest.mark.slow)])
def platform(
    request: pytest.FixtureRequest,
    lab: Lab,
    database: str,
    locks: ValkeyServer,
    cache_server: ValkeyServer,
    settings: LazySettings,
) -> Iterator[Platform]:
    """The platform on each broker in turn. This process publishes to it too."""
    server: ValkeyServer | RabbitServer
    if request.param == "redis":
        server = request.getfixturevalue("broker")
    else:
        rabbit: RabbitServer = request.getfixturevalue("rabbit_server")
        make_available(rabbit)
        declare(rabbit)
        server = rabbit
    settings.SEKALI_BROKER_URL = server.url
    # The end of a test's name has its parameters, and each case needs a directory of its own.
    name = request.node.name[-60:].replace("/", "_")
    with Stack(lab, database, broker_url=server.url, name=name) as stack:
        yield Platform(stack, server)
    server.recover()
