"""Redis only: other programs have written to the keys of the platform."""

from collections.abc import Iterator

import pytest
import redis
from django.conf import LazySettings

from operations.broker import BrokerUnavailable, get_broker
from operations.dead_letters.recorder import Recorder
from operations.dispatch.dispatcher import Dispatcher
from operations.models import DeadLetter, Operation
from tests.lab.accepting import accept
from tests.lab.services import ValkeyServer
from tests.operations.broker.bad_messages import DEAD_QUEUE, KIND

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]


def _message(header: bytes) -> bytes:
    rest = b'"content-type":"application/json","properties":{"body_encoding":"base64"}}'
    return b'{"body":"e30=","headers":{"task":"x","id":"y","z":' + header + b"}," + rest


@pytest.fixture
def client(broker: ValkeyServer, settings: LazySettings) -> Iterator[redis.Redis]:
    settings.SEKALI_BROKER_URL = broker.url
    with broker.client() as client:
        yield client


@pytest.mark.quick
@pytest.mark.parametrize(
    "item",
    [
        b"[" * 100_000,
        b"[" * 100_000 + b"\n{}",
        b'{"id": "%s", "queue": "q", "why": ""}\n{}' % (b"x" * 1000),
        b'{"id": "\\u0000", "queue": "q", "why": ""}\n{}',
        b'{"id": "\\ud800", "queue": "\\ud800", "why": "\\u0000"}\n{}',
        _message(b"[" * 400 + b"]" * 400),
        _message(b"[" * 900 + b"]" * 900),
        _message(b"9" * 5000),
    ],
    ids=["deep", "deep head", "long id", "NUL", "surrogate", "deep headers", "deeper", "digits"],
)  # fmt: skip
def test_any_item_in_the_dead_letter_queue_is_recorded(client: redis.Redis, item: bytes) -> None:
    """Otherwise the messages after it could not be recorded."""
    client.lpush(DEAD_QUEUE, item, b"the next one")
    assert Recorder(get_broker()).record_if_due() == 2
    assert client.llen(DEAD_QUEUE) == 0
    assert DeadLetter.objects.count() == 2


@pytest.mark.parametrize(("broken", "other"), [(KIND, "scripted.split"), ("scripted.split", KIND)])
def test_an_unreadable_queue_does_not_hide_losses_of_others(client, broken, other):
    accept(broken)
    accept(other)
    Operation.objects.update(sent_at="2020-01-01T00:00:00Z", due_at="2020-01-01T00:00:00Z")
    broken, other = f"sekali.{broken}", f"sekali.{other}"
    client.delete(broken, other)
    client.hset(broken, "not", "a list")
    assert Dispatcher(get_broker()).round() == 1
    assert client.llen(other) == 1


def test_dead_letters_are_removed_from_a_full_broker(client: redis.Redis) -> None:
    """It accepts no message, but dead letters are still recorded."""
    for n in range(10):
        client.lpush(DEAD_QUEUE, b"%d" % n * 50_000)
    client.config_set("maxmemory", 1)
    rounds = iter(range(20))
    try:
        with pytest.raises(BrokerUnavailable):
            accept(KIND)
        Dispatcher(get_broker()).run(
            lambda _: not client.exists(DEAD_QUEUE) or next(rounds, None) is None
        )
    finally:
        client.config_set("maxmemory", 0)
    assert client.llen(DEAD_QUEUE) == 0
    assert DeadLetter.objects.count() == 10
