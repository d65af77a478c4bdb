"""Which unacknowledged messages a worker copies in Redis, and how the others return."""

import json
import uuid
from types import SimpleNamespace

import pytest
from redis import ConnectionError as RedisConnectionError

from operations.celery.calls import plain_workers
from operations.celery.calls.message import OWN
from operations.celery.calls.publishing import Unconfirmed
from operations.celery.main.message_copies import MessageCopies
from operations.engine.broker import own_application


@pytest.fixture
def redis(broker):
    with broker.client() as client:
        yield client


@pytest.fixture
def channel(database, durable_app):
    """A worker's channel, in whose queue a stored call waits."""

    @durable_app.task(name="work", shared=False, lazy=False)
    def work():
        pass

    work.delay()
    with durable_app.connection_for_read() as connection:
        tasks = SimpleNamespace(channel=connection.default_channel)
        consumer = SimpleNamespace(app=durable_app, task_consumer=tasks)
        MessageCopies(consumer).start(consumer)
        yield tasks.channel


def test_a_stored_call_has_no_copy(channel, redis):
    channel.basic_qos(prefetch_count=1)
    message = channel.basic_get("celery")
    assert not redis.exists("unacked", "unacked_index")
    assert not channel.qos.can_consume()

    message.ack()
    assert channel.qos.can_consume()
    channel.close()
    assert not redis.exists("celery")


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda _: None, id="plain"),
        pytest.param(lambda _: Unconfirmed(uuid.uuid4()).header(), id="unconfirmed"),
        pytest.param(lambda ticket: ticket | {"deployment": "staging"}, id="foreign"),
    ],
)
def test_any_other_message_keeps_its_copy(channel, redis, change):
    sent = json.loads(redis.rpop("celery"))
    sent["headers"][OWN] = change(sent["headers"][OWN])
    redis.lpush("celery", json.dumps(sent))

    message = channel.basic_get("celery")
    assert redis.hlen("unacked") == 1
    message.ack()
    assert not redis.exists("unacked")


@pytest.mark.parametrize("how", ["requeue", "shutdown"])
def test_a_message_returns_as_it_arrived(channel, redis, how):
    """With the ``eta`` that the worker has removed, since a plain worker may get it next."""
    sent = json.loads(redis.lindex("celery", 0))
    message = channel.basic_get("celery")
    plain_workers.release(message.headers)
    assert message.headers["eta"] != sent["headers"]["eta"]

    if how == "requeue":
        message.requeue()
    channel.close()
    [returned] = map(json.loads, redis.lrange("celery", 0, -1))
    assert returned["headers"] == sent["headers"] | {"redelivered": True}
    assert returned["body"] == sent["body"]
    assert not redis.exists("unacked")


def test_a_rejected_message_is_gone(channel, redis):
    channel.basic_get("celery").reject()
    channel.close()
    assert not redis.exists("celery", "unacked")


@pytest.mark.parametrize("how", ["ack", "reject", "requeue"])
def test_a_lost_connection_takes_no_place_from_the_worker(channel, redis, broker, how):
    """Otherwise a worker with two children would stop for good after two such errors."""
    sent = json.loads(redis.rpop("celery"))
    del sent["headers"][OWN]
    redis.lpush("celery", json.dumps(sent))
    channel.basic_qos(prefetch_count=1)
    message = channel.basic_get("celery")
    assert not channel.qos.can_consume()

    broker.kill()
    try:
        with pytest.raises(RedisConnectionError):
            getattr(message, how)()
    finally:
        broker.start()
    assert channel.qos.can_consume()


def test_a_worker_that_runs_only_operations_has_the_same_rules():
    steps = own_application.get().steps["consumer"]
    assert f"{MessageCopies.__module__}:{MessageCopies.__name__}" in steps
