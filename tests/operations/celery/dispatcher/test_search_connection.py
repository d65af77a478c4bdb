"""The search for lost messages keeps its connection to Redis, until a failover."""

import pytest

from operations.celery.calls import connections
from tests.lab.closed_port import CLOSED_PORT
from tests.lab.durable.echo_app import app, declare, make_overdue, resend
from tests.lab.proxy import Proxy
from tests.lab.spare_servers import spare

pytestmark = pytest.mark.slow

__all__ = ["app", "spare"]


@pytest.fixture
def old(spare):
    return spare("old")


@pytest.fixture
def new(spare):
    return spare("new")


@pytest.fixture
def address(app, old):
    """The broker's address, behind which a search has just seen a message wait."""
    with Proxy(old.url) as proxy:
        app.conf.broker_url = proxy.url
        declare(app).delay()
        make_overdue()
        assert resend() == 0
        yield proxy


@pytest.mark.parametrize(("age", "connects"), [(3600, False), (0, True)])
def test_searches_share_one_connection(address, old, monkeypatch, age, connects):
    monkeypatch.setattr(connections, "CHANNEL_AGE", age)
    with old.client() as client:
        before = client.info("stats")["total_connections_received"]
        assert [resend() for _ in range(15)] == [0] * 15
        assert (client.info("stats")["total_connections_received"] > before) == connects


@pytest.mark.parametrize("former", ["replica", "gone", "unaware"])
def test_a_message_that_a_failover_lost_is_sent_again(address, old, new, monkeypatch, former):
    address.lead_to(new.url)
    if former == "replica":
        with old.client() as client:
            client.replicaof("127.0.0.1", CLOSED_PORT)
    elif former == "gone":
        address.reset_all()
    else:
        monkeypatch.setattr(connections, "CHANNEL_AGE", 0)
    assert resend() == 1


def test_an_empty_former_server_causes_no_second_message(address, old, new):
    address.lead_to(new.url)
    with old.client() as former, new.client() as client:
        client.lpush("celery", former.lpop("celery"))
    assert resend() == 0
    with new.client() as client:
        client.delete("celery")
    assert resend() == 1
