"""A broker loses its data while there is a backlog."""

import pytest

from operations.calling.broker.errors import BrokerUnavailable
from tests.lab.accepting import backlog
from tests.lab.bad_messages import KIND
from tests.lab.brokers import Platform, declare
from tests.lab.rabbitmq import RabbitServer
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow

BACKLOG = 5_000


@pytest.mark.new_database
@pytest.mark.req("B12")
def test_a_backlog_is_sent_again(platform: Platform) -> None:
    """Before that and afterwards, the broker has only a few wake-ups."""
    backlog(BACKLOG, KIND)
    platform.stack.start(apis=0, sandbox=False, workers=0)
    wait_until(lambda: 0 < ready(platform) < 10)
    if isinstance(platform.server, RabbitServer):
        # Deleting a virtual host takes many steps, unlike the loss of a disk.
        platform.stack.dispatchers[0].stop()
        platform.server.wipe()
        declare(platform.server)
        platform.stack.dispatchers[0].cont()
    else:
        platform.server.flush()
    wait_until(lambda: 0 < ready(platform) < 10)


def ready(platform: Platform) -> int:
    try:
        return platform.count_ready(KIND)
    except BrokerUnavailable:
        return 0
