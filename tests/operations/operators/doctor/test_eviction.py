"""What the doctor says about each eviction policy, and that it is true."""

import pytest

from locks import Lease
from operations.engine.broker import get_broker
from operations.operators.diagnostics.doctor import servers
from tests.lab.accepting import accept
from tests.lab.spare_servers import spare  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]


@pytest.mark.usefixtures("broker")
@pytest.mark.parametrize("policy", ["volatile-lru", "allkeys-lru"])
def test_only_a_policy_that_evicts_messages_is_a_problem(spare, settings, policy):  # noqa: F811
    server = spare("evicting", maxmemory_policy=policy)
    settings.SEKALI_BROKER_URL = settings.SEKALI_LOCKS_URL = settings.SEKALI_CACHE_URL = server.url
    (found,) = servers.check_broker()
    accept()
    Lease("account-1", ttl=600).acquire()
    with server.client() as client:
        client.config_set("maxmemory", 1)
        assert not client.keys("*account-1*")
    assert found.advice == bool(get_broker().count_ready("scripted.local"))
    assert found.advice == (policy == "volatile-lru")
    assert ("leases" in found.problem) == found.advice


def test_a_separate_lease_server_with_volatile_lru_gets_advice(spare, settings):  # noqa: F811
    settings.SEKALI_LOCKS_URL = spare("evicting", maxmemory_policy="volatile-lru").url
    (found,) = (each for each in servers.check_settings() if "locks.W002" in each.problem)
    assert found.advice
