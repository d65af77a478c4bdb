"""Redis only: other programs have written to the keys of the platform."""

from collections.abc import Iterator

import pytest
import redis
from django.conf import LazySettings

from operations.engine.broker import get_broker
from operations.engine.broker.messages import queue_name
from operations.models import Operation
from operations.running.dispatch.dispatcher import Dispatcher
from tests.lab.accepting import accept
from tests.lab.bad_messages import KIND
from tests.lab.services import ValkeyServer

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]


@pytest.fixture
def client(broker: ValkeyServer, settings: LazySettings) -> Iterator[redis.Redis]:
    settings.SEKALI_BROKER_URL = broker.url
    with broker.client() as client:
        yield client


@pytest.mark.parametrize(("broken", "other"), [(KIND, "scripted.split"), ("scripted.split", KIND)])
def test_an_unreadable_queue_does_not_hide_losses_of_others(client, broken, other):
    accept(broken)
    accept(other)
    Operation.objects.update(sent_at="2020-01-01T00:00:00Z", due_at="2020-01-01T00:00:00Z")
    broken, other = queue_name(broken), queue_name(other)
    client.delete(broken, other)
    client.hset(broken, "not", "a list")
    assert Dispatcher(get_broker()).round() == 1
    assert client.llen(other) == 1
