"""A batch of messages for several Redis queues."""

import uuid

import pytest
from django.utils import timezone

from operations.broker import BrokerUnavailable, get_broker
from operations.kinds import registry
from operations.states.messages import Envelope

pytestmark = pytest.mark.slow


def test_an_unusable_queue_does_not_stop_the_rest_of_a_batch(broker):
    sender, kinds = get_broker(), ("scripted.local", "inventory.sync")
    unusable, usable = (registry.get(kind).queue for kind in kinds)
    with broker.client() as client:
        client.set(sender.prefix + unusable, "of another program")
        with pytest.raises(BrokerUnavailable, match="WRONGTYPE"):
            sender.publish([Envelope(uuid.uuid4(), kind, timezone.now()) for kind in kinds])
        client.delete(sender.prefix + unusable)
    assert sender.count_ready(usable) == 1
