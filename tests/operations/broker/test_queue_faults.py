"""``manage.py doctor`` finds queues that cannot be used."""

import uuid

import pytest
import redis

from operations.broker import BrokerUnavailable, get_broker
from operations.broker.queue_names import DEAD_LETTER
from operations.diagnostics.doctor.servers import check_queues
from operations.states.messages import Envelope
from tests.lab.rabbitmq import RabbitServer
from tests.operations.broker.bad_messages import DEAD_QUEUE, KIND, QUEUE
from tests.operations.broker.conftest import Platform

pytestmark = pytest.mark.slow


def test_a_wrong_queue_is_found_and_the_advice_mends_it(platform: Platform) -> None:
    """On RabbitMQ also a missing one, and one with other arguments."""
    assert not list(check_queues())
    if isinstance(platform.server, RabbitServer):
        with platform.server.connect() as connection:
            channel = connection.channel()
            for name in (QUEUE, DEAD_QUEUE):
                channel.queue_delete(name)
            channel.queue_declare(QUEUE, durable=True, auto_delete=False)
            wrong, missing = sorted(check_queues(), key=lambda found: KIND not in found.problem)
            assert "inequivalent arg" in wrong.problem
            assert "does not exist" in missing.problem
            channel.queue_delete(QUEUE)
            for name in (KIND, DEAD_LETTER):
                get_broker().declare(channel, name)
        platform.server.settle()
    else:
        with redis.Redis.from_url(platform.server.url) as client:
            client.hset(QUEUE, "a", "b")
            (wrong,) = check_queues()
            assert "holds a hash" in wrong.problem
            client.delete(QUEUE)
    assert f"Delete {QUEUE}" in wrong.action
    assert not list(check_queues())
    assert get_broker().count_ready(KIND) == 0


@pytest.mark.new_database
@pytest.mark.parametrize("platform", ["rabbitmq"], indirect=True)
def test_a_queue_that_cannot_be_used_holds_up_no_other_kind(platform: Platform) -> None:
    """Its messages wait for an operator, and those of other kinds are sent."""
    assert isinstance(platform.server, RabbitServer)
    with platform.server.connect() as connection:
        channel = connection.channel()
        channel.queue_delete("sekali.scripted.fifo")
        channel.queue_declare("sekali.scripted.fifo", durable=True, auto_delete=False)
        due = [Envelope(uuid.uuid4(), kind) for kind in ("scripted.fifo", KIND, KIND)]
        with pytest.raises(BrokerUnavailable, match="inequivalent arg"):
            get_broker().publish(due)
        assert get_broker().count_ready(KIND) == 2
        channel.queue_delete("sekali.scripted.fifo")
