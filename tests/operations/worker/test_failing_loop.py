"""``sekali_worker`` exits if its event loop keeps failing, but never because a server is down."""

from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest
import redis
from celery import Celery
from celery.worker import state
from django.db import OperationalError

from deploy.local import TREE
from locks import LeaseUnavailable
from operations.broker import BrokerUnavailable
from operations.database import DatabaseUnavailable
from operations.worker import consumer
from operations.worker.consumer import Consumer
from tests.lab.waiting import wait_until
from tests.operations.worker.guest_project import start, store

#: Once the file ``$BROKEN`` exists, each turn of the event loop raises.
SETTINGS = """
import os
from types import SimpleNamespace
from celery.worker import loops, state
from tests.operations.worker.guest.settings import *

def maybe_shutdown():
    state.maybe_shutdown()
    if os.path.exists(os.environ["BROKEN"]):
        raise TypeError("The loop is broken.")

loops.state = SimpleNamespace(maybe_shutdown=maybe_shutdown)
"""


@pytest.fixture
def fail_loop(monkeypatch):
    """Returns a function that ends the loop with an error, and tells whether the worker stops."""
    broker = Mock()
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(consumer, "get_broker", lambda: broker)
    monkeypatch.setattr(consumer, "time", clock)
    monkeypatch.setattr(state, "should_stop", None)
    with Celery(broker="redis://", set_as_current=False, fixups=[]) as app:
        worker = Consumer(Mock(), app=app, pool=Mock(), timer=Mock(), controller=MagicMock())

        def fail(error, *, after=0, broker_is_down=False):
            clock.now += after
            broker.prepare_consuming.side_effect = error
            broker.ping.side_effect = BrokerUnavailable if broker_is_down else None
            with pytest.raises(worker.connection_errors + worker.channel_errors):
                worker.loop()
            return bool(state.should_stop)

        yield fail


@pytest.mark.parametrize("error", [TypeError, KeyError, AssertionError])
def test_several_errors_within_minutes_stop_the_worker(fail_loop, error):
    assert [fail_loop(error, after=60) for _ in range(5)] == [False] * 4 + [True]


def test_rare_errors_do_not_add_up(fail_loop):
    assert not any(fail_loop(TypeError, after=90) for _ in range(20))


@pytest.mark.parametrize(
    "error",
    [
        ConnectionResetError,
        redis.ConnectionError,
        redis.ReadOnlyError,
        BrokerUnavailable,
        OperationalError,
        DatabaseUnavailable,
        LeaseUnavailable("It is down."),
    ],
)
def test_an_outage_never_counts(fail_loop, error):
    assert not any(fail_loop(error) for _ in range(20))
    assert not fail_loop(TypeError)


@pytest.mark.parametrize("error", [AttributeError, KeyError])
def test_no_error_counts_while_the_broker_is_down(fail_loop, error):
    """py-amqp and kombu raise these when they lose a connection."""
    assert not any(fail_loop(error, broker_is_down=True) for _ in range(20))


@pytest.mark.slow
@pytest.mark.in_ci("prefork")
@pytest.mark.parametrize("pool", [[], ["--threads", "2"]], ids=["prefork", "threads"])
def test_the_worker_exits_with_an_error_and_gives_its_call_back(stack, tmp_path, pool):
    (tmp_path / "breaking.py").write_text(SETTINGS)
    broken, gate = tmp_path / "broken", tmp_path / "gate"
    env = {"DJANGO_SETTINGS_MODULE": "breaking", "PYTHONPATH": f"{TREE}:{tmp_path}"}
    worker = start(stack, *pool, BROKEN=str(broken), SEKALI_SHUTDOWN_GRACE="1", **env)
    row = store("guest.gate", text=str(gate))
    wait_until(gate.with_suffix(".entered").exists)
    broken.touch()
    wait_until(lambda: not worker.is_running)
    assert worker.returncode == 1
    assert worker.output().count("event_loop_failed") == 5
    assert "worker_giving_up" in worker.output()
    assert row.values_list("state", "attempts", "losses").get() == ("pending", 0, 0)
