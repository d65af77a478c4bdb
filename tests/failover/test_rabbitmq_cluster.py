"""One of three RabbitMQ nodes fails. Nothing is lost or done twice, and work goes on."""

from collections.abc import Iterator

import pytest

from deploy.local.server_account import server_account
from operations.engine.broker.messages import queue_name
from tests.failover.load import QUICK_RESCUE, Load
from tests.lab.processes import Stack
from tests.lab.rabbitmq import RabbitServer
from tests.lab.rabbitmq_cluster import Cluster
from tests.lab.services import Lab, ValkeyServer

# The first test also starts the cluster.
pytestmark = [pytest.mark.release, QUICK_RESCUE, pytest.mark.timeout(600), pytest.mark.new_database]

QUEUE = queue_name("scripted.local")


@pytest.fixture(scope="module")
def cluster(lab: Lab) -> Iterator[Cluster]:
    with Cluster(lab, server_account()) as cluster:
        yield cluster


@pytest.fixture
def load(
    lab: Lab, cluster: Cluster, database: str, locks: ValkeyServer, cache_server: ValkeyServer
) -> Iterator[Load]:
    """Clients of a platform whose workers use different nodes as long as they can."""
    cluster.recover()
    with Stack(lab, database, broker_url=cluster.url, name="cluster") as stack:
        backwards = ";".join(reversed(cluster.url.split(";")))
        for url in cluster.url, backwards:
            options = "--concurrency=2", "--exclude-queues=celery,restocking"
            stack.add_celery_worker(*options, env={"BROKER_URL": url}, wait=False)
        stack.start(workers=2, dispatchers=2, sandbox=False)
        for worker in stack.workers:
            worker.wait_ready()
        with Load(stack.api_url) as load:
            load.goes_on()
            yield load
        load.check()


def test_nodes_are_killed(cluster: Cluster, load: Load) -> None:
    """First the one that the clients use, then the one that leads the queue."""

    def fail(node: RabbitServer) -> None:
        node.kill()
        load.goes_on()
        node.start()
        load.goes_on()

    fail(cluster.servers[0])
    fail(cluster.leader(QUEUE))


def test_a_node_is_parted_from_the_others(cluster: Cluster, load: Load) -> None:
    with cluster.parted(cluster.leader(QUEUE)):
        load.goes_on()
    load.goes_on()


def test_a_host_loses_its_power(cluster: Cluster, load: Load) -> None:
    """Nobody is told, since connections stay open."""
    node = cluster.leader(QUEUE)
    node.stop()
    load.goes_on()
    node.cont()
    load.goes_on()
