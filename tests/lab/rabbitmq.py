"""A RabbitMQ node, which tests can pause, kill and restart. The system provides the programs.

``TEST_RABBITMQ_URL`` (``amqp://user:password@host:port/vhost``) replaces it by a server
that tests do not stop. ``TEST_RABBITMQ_PREFIX`` names a conda environment with another version.
"""

import json
import os
import secrets
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

import amqp
import pytest

from deploy.local.command import Command
from deploy.local.ports import HOST
from deploy.local.private_files import private_directory, write_private
from deploy.local.server_account import Account
from tests.lab.launching.launcher import Launcher
from tests.lab.server import Server
from tests.lab.services import Lab
from tests.lab.waiting import wait_until

#: The scripts here run as any user.
_SCRIPTS = Path("/usr/lib/rabbitmq/bin")
_EPMD = Path("/usr/bin/epmd")
_SYSTEM_PATH = "/usr/local/bin:/usr/bin:/bin"
#: The tests share the machine: few schedulers, which are bound to no core and do not wait busily,
#: and small tables. This saves a third of the processor time of a start.
_ERLANG = (
    "+S 1:1 +SDcpu 1:1 +SDio 2 +stbt u +sbwt none +sbwtdcpu none +sbwtdio none +P 65536 +t 500000"
)

_CONFIGURATION = """\
listeners.tcp.local = {host}:{port}
default_user = tests
default_pass = {password}
loopback_users = none
log.file = false
log.console = true
log.console.level = warning
vm_memory_high_watermark.relative = 0.6
disk_free_limit.absolute = 50MB
raft.wal_max_size_bytes = 33554432
quorum_queue.compute_checksums = true
consumer_timeout = 60000
"""


@dataclass(frozen=True)
class Node:
    """A node and its name server.

    :param more: further lines of its configuration
    :param cookie: the secret that the nodes of a cluster share; empty: a new one
    """

    data: Path
    port: int
    dist_port: int
    epmd_port: int
    password: str
    account: Account | None
    more: str = ""
    cookie: str = ""
    prefix: str = os.environ.get("TEST_RABBITMQ_PREFIX", "")

    name = "rabbitmq"

    @property
    def scripts(self) -> Path:
        return Path(self.prefix, "lib/rabbitmq/sbin") if self.prefix else _SCRIPTS

    @property
    def node_name(self) -> str:
        return f"tests{self.port}@localhost"

    @property
    def url(self) -> str:
        return f"amqp://tests:{self.password}@{HOST}:{self.port}//"

    def prepare(self) -> None:
        text = _CONFIGURATION.format(host=HOST, port=self.port, password=self.password)
        write_private(self.data / "rabbitmq.conf", text + self.more, self.account)
        write_private(self.data / "rabbitmq-env.conf", "", self.account)
        write_private(self.data / "enabled_plugins", "[].\n", self.account)
        cookie = self.data / ".erlang.cookie"
        if not cookie.exists():
            write_private(cookie, self.cookie or secrets.token_hex(20), self.account)
        cookie.chmod(0o400)

    def command(self, stage: int = 0) -> Command:
        return Command(
            name=self.name,
            argv=[str(self.scripts / "rabbitmq-server")],
            env=self.environment(),
            cwd=Path("/"),
            account=self.account,
            stop_signal=signal.SIGTERM,
            grace_s=15,
            stage=stage,
        )

    def name_server(self, stage: int = 0) -> Command:
        return Command(
            name="epmd",
            argv=[str(_EPMD), "-port", str(self.epmd_port), "-address", HOST],
            env={"PATH": _SYSTEM_PATH},
            cwd=Path("/"),
            account=self.account,
            stop_signal=signal.SIGKILL,
            stage=stage,
        )

    def environment(self) -> dict[str, str]:
        return {
            "PATH": f"{self.prefix}/bin:{_SYSTEM_PATH}",
            "HOME": str(self.data),
            "LC_ALL": "C.UTF-8",
            "ERL_EPMD_PORT": str(self.epmd_port),
            "ERL_EPMD_ADDRESS": HOST,
            "RABBITMQ_NODENAME": self.node_name,
            "RABBITMQ_DIST_PORT": str(self.dist_port),
            "RABBITMQ_CONF_ENV_FILE": str(self.data / "rabbitmq-env.conf"),
            "RABBITMQ_CONFIG_FILE": str(self.data / "rabbitmq.conf"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(self.data / "enabled_plugins"),
            "RABBITMQ_MNESIA_BASE": str(self.data / "mnesia"),
            "RABBITMQ_LOG_BASE": str(self.data / "log"),
            "RABBITMQ_PID_FILE": str(self.data / "pid"),
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": (
                f"{_ERLANG} -kernel inet_dist_use_interface {{127,0,0,1}}"
            ),
        }

    def is_ready(self) -> bool:
        try:
            connection = connect(self.url, timeout_s=2)
        except OSError, amqp.AMQPError:
            return False
        connection.close()
        return True


class RabbitServer(Server):
    """RabbitMQ as the broker."""

    def __init__(self, launcher: Launcher, node: Node | str, log: Path) -> None:
        super().__init__(launcher, None if isinstance(node, str) else node, log)
        self._node = node
        self._launcher_of_epmd = launcher
        self._epmd: subprocess.Popen[bytes] | None = None

    @property
    def url(self) -> str:
        return self._node if isinstance(self._node, str) else self._node.url

    def start(self) -> None:
        # The nodes of a cluster share a name server.
        if isinstance(self._node, Node) and not _listens(self._node.epmd_port):
            port = self._node.epmd_port
            with self.log.open("ab") as output:
                self._epmd, _ = self._launcher_of_epmd.popen(self._node.name_server(), output)
            # Otherwise the node starts its own name server, which then runs for ever.
            wait_until(lambda: _listens(port), message="epmd does not listen")
        super().start()

    def close(self) -> None:
        """Kill the node and its name server."""
        if self._process:
            super().kill()
        if self._epmd:
            self._epmd.kill()
            self._epmd.wait()

    def connect(self, *, timeout_s: float = 60) -> amqp.Connection:
        """A new connection for the test."""
        return connect(self.url, timeout_s=timeout_s)

    def flush(self, queues: Iterable[str]) -> None:
        """Empty these queues."""
        with self.connect() as connection:
            channel = connection.channel()
            for queue in queues:
                channel.queue_purge(queue)

    def delete_queues(self, *, keep: list[str]) -> None:
        """Delete all other queues. A server that is given by its URL cannot list them."""
        if isinstance(self._node, Node):
            name = "binary_to_list(element(4, amqqueue:get_name(Q)))"
            self.evaluate(
                '[rabbit_amqqueue:delete(Q, false, false, <<"tests">>) || '
                f"Q <- rabbit_amqqueue:list(), not lists:member({name}, {json.dumps(keep)})]."
            )

    def wipe(self) -> None:
        """Close all connections, and delete all queues, exchanges and messages.

        Deleting the host first takes the user's permissions. On an open connection, that would
        refuse a message for good, which is another fault than a loss of data.
        """
        self.evaluate(
            'rabbit_networking:close_all_connections("a test"), '
            'Host = <<"/">>, User = <<"tests">>, All = <<".*">>, '
            "rabbit_vhost:delete(Host, User), rabbit_vhost:add(Host, User), "
            "rabbit_auth_backend_internal:set_permissions(User, Host, All, All, All, User).",
        )

    def rewind(self, seconds: float) -> None:
        """Wait so long, then restore the data of before. The node restarts for both."""
        if isinstance(self._node, str):
            pytest.skip("the data of a server given by its URL cannot be replaced")
        data, copy = self._node.data / "mnesia", self._node.data / "snapshot"
        self.shut_down()
        _copy(data, copy)
        self.start()
        time.sleep(seconds)
        self.kill()
        shutil.rmtree(data)
        copy.rename(data)
        self.start()

    def kill(self) -> None:
        """Write new queues to disk, and ``kill -9`` the node.

        A node keeps the names of new quorum queues in memory for some seconds. If it is killed
        before, these queues do not work after its restart.
        """
        if self._running().poll() is None and not self._frozen:
            self.evaluate("[dets:sync(Table) || Table <- dets:all()].")
        super().kill()

    def close_connections(self) -> None:
        """Those of all clients."""
        self.evaluate('rabbit_networking:close_all_connections("a test").')

    def has_consumers(self) -> bool:
        return self.evaluate('length(rabbit_amqqueue:consumers_all(<<"/">>)).') != "0"

    def unacknowledged(self) -> int:
        """Messages that workers have taken and not acknowledged."""
        queues = 'rabbit_amqqueue:info_all(<<"/">>, [messages_unacknowledged])'
        return int(self.evaluate(f"lists:sum([N || [{{_, N}}] <- {queues}, is_integer(N)])."))

    def evaluate(self, expressions: str) -> str:
        """Have the node evaluate Erlang; return the value as text.

        Unlike ``rabbitmqctl``, ``erl_call`` starts no Erlang machine of its own.
        """
        if isinstance(self._node, str):
            pytest.skip("a server given by its URL cannot be controlled")
        done = subprocess.run(
            ["erl_call", "-address", f"{HOST}:{self._node.dist_port}", "-r", "-e"],
            input=f"{expressions}\n",
            env=self._node.environment(),  # it finds the cookie in HOME
            capture_output=True,
            text=True,
            timeout=300,
            check=False,
        )
        if done.returncode or not done.stdout.startswith("{ok, "):
            raise RuntimeError(f"RabbitMQ failed to evaluate it: {done.stdout}{done.stderr}")
        return done.stdout.strip().removeprefix("{ok, ").removesuffix("}")


def connect(url: str, *, timeout_s: float = 60) -> amqp.Connection:
    """A plain AMQP connection to the server behind an URL."""
    from kombu.utils.url import parse_url

    parts = parse_url(url)
    connection = amqp.Connection(
        host=f"{parts['hostname']}:{parts['port'] or 5672}",
        userid=parts["userid"] or "guest",
        password=parts["password"] or "guest",
        virtual_host=parts["virtual_host"] or "/",
        connect_timeout=timeout_s,
        read_timeout=timeout_s,
        write_timeout=timeout_s,
    )
    connection.connect()
    return connection


def _copy(source: Path, target: Path) -> None:
    """With the owners of the files, which ``shutil`` forgets."""
    subprocess.run(["cp", "-a", str(source), str(target)], check=True, timeout=300)


def _listens(port: int) -> bool:
    try:
        with socket.create_connection((HOST, port), timeout=1):
            return True
    except OSError:
        return False


def require_rabbitmq() -> None:
    """Skip the test where RabbitMQ is not installed."""
    if not (_EPMD.exists() and (_SCRIPTS / "rabbitmq-server").exists()):
        pytest.skip("RabbitMQ is not installed")


def rabbitmq(lab: Lab, account: Account | None, prefix: str = Node.prefix) -> RabbitServer:
    """A node that is not started yet.

    Skips the test where RabbitMQ is not installed.
    """
    given = os.environ.get("TEST_RABBITMQ_URL")
    if not given:
        require_rabbitmq()
    node = given or Node(
        data=private_directory(lab.directory / f"rabbitmq-{secrets.token_hex(4)}", account),
        prefix=prefix,
        port=lab.port(),
        dist_port=lab.port(),
        epmd_port=lab.port(),
        password=secrets.token_hex(16),
        account=account,
    )
    return RabbitServer(lab.launcher, node, lab.directory / "rabbitmq.log")
