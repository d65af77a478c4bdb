"""A Valkey with a replica, and three sentinels that choose the master."""

import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Self

import redis

from deploy.local import TREE
from deploy.local.command import Command
from deploy.local.local_directory import LocalDirectory
from deploy.local.ports import HOST
from deploy.local.private_files import private_directory, write_private
from deploy.local.server_account import server_account
from deploy.local.servers.server_files import ServerFiles
from tests.lab.process import Process
from tests.lab.services import Lab
from tests.lab.waiting import wait_until

_SENTINEL = """\
port {port}
bind {host}
dir {directory}
sentinel monitor mymaster {host} {master} 2
sentinel down-after-milliseconds mymaster 1000
sentinel failover-timeout mymaster 5000
"""


@contextmanager
def server(lab: Lab, name: str, *argv: str) -> Iterator[Process]:
    """Run a program during the block."""
    command = Command(
        name=name,
        argv=argv,
        env={"PATH": "/usr/bin:/bin"},
        cwd=Path("/"),
        account=server_account(),
        stop_signal=signal.SIGTERM,
    )
    process = Process(lab.launcher, command, lab.directory / f"{name}.log")
    process.start()
    try:
        yield process
    finally:
        process.discard()


class Sentinels:
    """They run inside of the context."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._ports = [lab.port() for _ in range(2)]
        self._sentinel_ports = [lab.port() for _ in range(3)]
        self._running = ExitStack()
        #: Both servers. The first one is the master until it fails.
        self.servers: list[Process] = []
        self.sentinels: list[Process] = []

    def url(self, database: int = 0) -> str:
        """The address of a database of the master."""
        return ";".join(f"sentinel://{HOST}:{port}/{database}" for port in self._sentinel_ports)

    def master(self, database: int) -> redis.Redis:
        """A client of the first server itself."""
        return redis.Redis(host=HOST, port=self._ports[0], db=database)

    def __enter__(self) -> Self:
        program = str(ServerFiles(LocalDirectory(TREE / ".local")).valkey_program())
        account = server_account()
        for port in self._ports:
            home = private_directory(self._lab.directory / f"valkey-{port}", account)
            of = ("--replicaof", f"{HOST} {self._ports[0]}") if self.servers else ()
            plain = ("--bind", HOST, "--save", "", "--dir", str(home), "--protected-mode", "no")
            argv = (program, "--port", str(port), *of, *plain, "--repl-diskless-sync-delay", "0")
            self.servers.append(self._run(f"valkey-{port}", *argv))
        # A sentinel asks the master for its replicas at once, and then only every ten seconds.
        wait_until(self._replica_follows, message="the replica does not follow")
        for port in self._sentinel_ports:
            home = private_directory(self._lab.directory / f"sentinel-{port}", account)
            text = _SENTINEL.format(port=port, host=HOST, directory=home, master=self._ports[0])
            write_private(home / "sentinel.conf", text, account)
            argv = (program, str(home / "sentinel.conf"), "--sentinel")
            self.sentinels.append(self._run(f"sentinel-{port}", *argv))
        wait_until(self._is_complete, timeout=30, message="the sentinels do not know each other")
        return self

    def __exit__(self, *_: object) -> None:
        self._running.close()

    def _run(self, name: str, *argv: str) -> Process:
        return self._running.enter_context(server(self._lab, name, *argv))

    def _replica_follows(self) -> bool:
        try:
            with redis.Redis(host=HOST, port=self._ports[1]) as client:
                return bool(client.info("replication")["master_link_status"] == "up")
        except redis.RedisError:
            return False

    def _is_complete(self) -> bool:
        try:
            for port in self._sentinel_ports:
                with redis.Redis(host=HOST, port=port) as client:
                    (known,) = client.sentinel_masters().values()
                    if (known["num-slaves"], known["num-other-sentinels"]) != (1, 2):
                        return False
        except redis.RedisError:
            return False
        return True
