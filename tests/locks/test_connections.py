"""Commands on kept connections."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from redis.exceptions import TimeoutError as RedisTimeout

from locks.connections import send
from locks.shared_pool import shared_pool
from tests.lab.proxy import Proxy
from tests.lab.spare_servers import SpareServers
from tests.lab.waiting import PATIENCE

pytestmark = pytest.mark.slow

CONNECTIONS = 4


def test_a_silent_failover_costs_one_time_out(spare: SpareServers) -> None:
    """Not one for each connection to the old server."""
    old, new = spare("old"), spare("new")
    with Proxy(old.url) as way:
        # They have the same connections.
        pool, hasty = shared_pool(way.url, PATIENCE), shared_pool(way.url, 0.5)
        wait = ("BLPOP", "nothing", 0.1)
        with ThreadPoolExecutor(CONNECTIONS) as threads:
            list(threads.map(lambda _: send(pool, [wait]), range(CONNECTIONS)))
        old.stop()
        way.lead_to(new.url)
        with pytest.raises(RedisTimeout):
            send(hasty, [("PING",)])
        for _ in range(CONNECTIONS):
            assert send(pool, [("PING",)]) == [b"PONG"]
        pool.disconnect()
