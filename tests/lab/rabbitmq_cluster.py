"""A cluster of three RabbitMQ nodes, which tests can kill, pause and part from each other."""

import secrets
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Self

from deploy.local.private_files import private_directory
from deploy.local.server_account import Account
from tests.lab.rabbitmq import Node, RabbitServer, require_rabbitmq
from tests.lab.services import Lab
from tests.lab.waiting import wait_until

#: As docs/scaling.md recommends.
_ALL = """\
cluster_partition_handling = pause_minority
net_ticktime = 10
"""
_JOINING = """\
cluster_formation.peer_discovery_backend = classic_config
cluster_formation.classic_config.nodes.1 = tests{first}@localhost
"""


class Cluster:
    """Three nodes, which run inside of the context. ``url`` names all of them."""

    def __init__(self, lab: Lab, account: Account | None) -> None:
        require_rabbitmq()
        ports = [lab.port() for _ in range(3)]
        joining = _JOINING.format(first=ports[0])
        epmd_port, password, self._cookie = lab.port(), *(secrets.token_hex(16) for _ in range(2))
        self._nodes = [
            Node(
                data=private_directory(lab.directory / f"rabbitmq-{port}", account),
                port=port,
                dist_port=lab.port(),
                epmd_port=epmd_port,
                password=password,
                account=account,
                more=_ALL + (joining if port != ports[0] else ""),
                cookie=self._cookie,
            )
            for port in ports
        ]
        self.servers = [
            RabbitServer(lab.launcher, node, lab.directory / f"rabbitmq-{node.port}.log")
            for node in self._nodes
        ]
        self.url = ";".join(server.url for server in self.servers)

    def __enter__(self) -> Self:
        first, *others = self.servers
        try:
            first.start()
            with ThreadPoolExecutor() as pool:
                list(pool.map(RabbitServer.start, others))
            wait_until(lambda: self.running(first) == 3, timeout=30, every=0.5)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        # The first one has the name server.
        for server in reversed(self.servers):
            server.close()

    def recover(self) -> None:
        """Make all nodes run again, which a failed test may have left killed or paused."""
        with ThreadPoolExecutor() as pool:
            list(pool.map(RabbitServer.recover, self.servers))
        # A node that was cut off from the majority restarts by itself.
        wait_until(lambda: all(node.is_ready() for node in self._nodes), every=0.5)

    def running(self, server: RabbitServer) -> int:
        """How many nodes run, as this one sees it."""
        return int(server.evaluate("length(rabbit_nodes:all_running())."))

    def leader(self, queue: str) -> RabbitServer:
        """The node whose copy of the queue leads."""
        resource = f'rabbit_misc:r(<<"/">>, queue, <<"{queue}">>)'
        name = self.servers[0].evaluate(
            f"{{ok, Queue}} = rabbit_amqqueue:lookup({resource}), "
            "{ok, _, {_, Leader}} = ra:members(amqqueue:get_pid(Queue), 120000), Leader."
        )
        return self.servers[[node.node_name for node in self._nodes].index(name.strip("'"))]

    @contextmanager
    def parted(self, server: RabbitServer) -> Iterator[None]:
        """Cut the connections of this node to the others during the block. Clients keep theirs."""
        node = self._nodes[self.servers.index(server)]
        others = [f"'{other.node_name}'" for other in self._nodes if other != node]
        peers = f"[{', '.join(others)}]"
        # Both sides refuse each other while they do not share this secret.
        server.evaluate(
            f"[begin erlang:set_cookie(Node, parted), erlang:disconnect_node(Node) end"
            f" || Node <- {peers}].",
        )
        try:
            yield
        finally:
            server.evaluate(
                f"[begin erlang:set_cookie(Node, '{self._cookie}'), net_kernel:connect_node(Node)"
                f" end || Node <- {peers}].",
            )
