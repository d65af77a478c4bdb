"""A Redis that responds but takes no messages is no healthy broker."""

import pytest

from operations.operators.diagnostics.doctor import servers
from tests.lab.closed_port import CLOSED_PORT
from tests.lab.durable.echo_app import app
from tests.lab.spare_servers import spare

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]

__all__ = ["app", "spare"]

REFUSALS = {
    "maxmemory": ["CONFIG", "SET", "maxmemory", 1],
    "NOREPLICAS": ["CONFIG", "SET", "min-replicas-to-write", 1],
    "read only replica": ["REPLICAOF", "127.0.0.1", CLOSED_PORT],
}


@pytest.fixture
def server(spare):
    return spare("refusing", maxmemory_policy="noeviction")


@pytest.mark.parametrize("error", REFUSALS)
def test_the_projects_broker_is_named_with_its_error(app, server, error):
    app.conf.broker_url = server.url
    assert list(servers.check_broker()) == []
    with server.client() as client:
        assert client.keys() == []
        client.execute_command(*REFUSALS[error])
    (found,) = servers.check_broker()
    assert "takes no messages" in found.problem
    assert error in found.problem
    assert "spare@" not in found.problem
    assert not found.advice


def test_sekalis_own_broker_is_checked_too(server, settings):
    settings.SEKALI_BROKER_URL = server.url
    with server.client() as client:
        client.execute_command(*REFUSALS["maxmemory"])
    (found,) = servers.check_broker()
    assert found.problem.startswith("Sekali's own broker responds, but takes no messages")


def test_an_account_that_may_write_only_its_queues_is_fine(app, server):
    with server.client() as client:
        client.execute_command("ACL SETUSER narrow on >word ~celery* ~_kombu* &* +@all")
    app.conf.broker_url = server.url.replace(":spare@", "narrow:word@")
    assert "narrow" in app.conf.broker_url
    assert list(servers.check_broker()) == []
