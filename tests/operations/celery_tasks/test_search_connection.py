"""The search for lost messages keeps its connection to Redis, until a failover."""

import pytest

from operations.celery.calls import connections
from tests.lab.closed_port import CLOSED_PORT
from tests.lab.proxy import Proxy
from tests.operations.celery_tasks.test_make_durable import app, declare, make_overdue, resend

pytestmark = pytest.mark.slow

__all__ = ["app"]


@pytest.fixture
def address(app, broker):
    """The broker's address, behind which a search has just seen a message wait."""
    with Proxy(broker.url) as proxy:
        app.conf.broker_url = proxy.url
        declare(app).delay()
        make_overdue()
        assert resend() == 0
        yield proxy


@pytest.mark.parametrize(("age", "connects"), [(3600, False), (0, True)])
def test_searches_share_one_connection(address, broker, monkeypatch, age, connects):
    monkeypatch.setattr(connections, "CHANNEL_AGE", age)
    with broker.client() as client:
        before = client.info("stats")["total_connections_received"]
        assert [resend() for _ in range(15)] == [0] * 15
        assert (client.info("stats")["total_connections_received"] > before) == connects


@pytest.mark.parametrize("former", ["replica", "gone", "unaware"])
def test_a_message_that_a_failover_lost_is_sent_again(address, broker, locks, monkeypatch, former):
    address.lead_to(locks.url)
    with broker.client() as client:
        try:
            if former == "replica":
                client.replicaof("127.0.0.1", CLOSED_PORT)
            elif former == "gone":
                address.reset_all()
            else:
                monkeypatch.setattr(connections, "CHANNEL_AGE", 0)
            assert resend() == 1
        finally:
            client.replicaof("NO", "ONE")


def test_an_empty_former_server_causes_no_second_message(address, broker, locks):
    address.lead_to(locks.url)
    with broker.client() as former, locks.client() as new:
        new.lpush("celery", former.lpop("celery"))
    assert resend() == 0
