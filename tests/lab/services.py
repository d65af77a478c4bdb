"""PostgreSQL and three Valkey servers, which tests can pause, kill and restart.

They are embedded. Ports and passwords are known before they start, so Django can read its settings
at once, and a run without need for a server starts none. ``TEST_DATABASE_URL``,
``TEST_BROKER_URL``, ``TEST_CACHE_URL`` and ``TEST_LOCKS_URL`` replace them. Then tests that would
stop such a server are skipped.
"""

import os
import random
import secrets
import shutil
import subprocess
import time
from collections.abc import Mapping
from dataclasses import replace
from inspect import signature
from pathlib import Path
from urllib.parse import urlsplit, urlunsplit

import psycopg
import pytest
import redis
from psycopg import sql

from deploy.local import TREE
from deploy.local.local_directory import LocalDirectory
from deploy.local.ports import Ports
from deploy.local.private_files import private_directory
from deploy.local.servers.postgres import SUPERUSER, Postgres
from deploy.local.servers.server_files import ServerFiles
from deploy.local.servers.valkey import EVICTING, PERSISTENT, Valkey
from tests.lab.forks import QuickLauncher
from tests.lab.launching.launcher import Launcher
from tests.lab.scratch_directory import hold, remove_abandoned, scratch
from tests.lab.server import Server
from tests.lab.waiting import PATIENCE

ROLE = "sekali"
DATABASE = "sekali_tests"
TEMPLATE = "sekali_template"
_POSTGRES_OPTIONS = {"max_connections": "300", "scram_iterations": "1"}
#: A script sees all keys at one moment, as a real snapshot does.
_SNAPSHOT = """
local keys = redis.call("KEYS", "*")
for number, key in ipairs(keys) do
    keys[number] = {key, redis.call("PTTL", key), redis.call("DUMP", key)}
end
return keys
"""
#: Otherwise each connection of a recent redis-py looks up the library's version on the disk.
_UNNAMED = (
    {"driver_info": None} if "driver_info" in signature(redis.Redis.__init__).parameters else {}
)
_DROP = sql.SQL("DROP DATABASE IF EXISTS {} WITH (FORCE)")


class PostgresServer(Server):
    """PostgreSQL. ``url`` is that of the test database, for the platform's ordinary role."""

    def __init__(self, launcher: Launcher, server: Postgres | str, log: Path) -> None:
        super().__init__(launcher, None if isinstance(server, str) else server, log)
        self._where = server
        self._password = secrets.token_urlsafe(16)

    @property
    def url(self) -> str:
        return self.url_of(DATABASE)

    def url_of(self, database: str) -> str:
        """The URL of a database for the platform's role."""
        if isinstance(self._where, str):
            parts = urlsplit(self._where)
            return urlunsplit(parts._replace(path=f"/{database}"))
        return self._where.url(database, ROLE, self._password)

    @property
    def superuser_url(self) -> str:
        return self._embedded().url()

    def connect(self, database: str = "") -> psycopg.Connection[tuple[object, ...]]:
        """A connection in autocommit mode, of the superuser or of the user in the given URL."""
        if isinstance(self._where, str):
            address = self.url_of(database) if database else self._where
            return psycopg.connect(address, autocommit=True)
        return self._where.connect(database or "postgres")

    def create(self, database: str, template: str = "") -> str:
        """Create the database, or replace it; return its URL.

        ``template``: the database to copy. Nothing may be connected to it.
        """
        made = sql.SQL("CREATE DATABASE {} {}").format(
            sql.Identifier(database),
            sql.SQL("TEMPLATE {} STRATEGY FILE_COPY").format(sql.Identifier(template))
            if template
            else sql.SQL(""),
        )
        if not isinstance(self._where, str):
            made += sql.SQL(" OWNER {}").format(sql.Identifier(ROLE))
        with self.connect() as session:
            self._prepare_roles(session)
            session.execute(_DROP.format(sql.Identifier(database)))
            session.execute(made)
        if not template:
            with self.connect(database) as session:
                session.execute("CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
        return self.url_of(database)

    def set_autovacuum(self, value: str) -> None:
        """Turn autovacuum on or off. A server that was given by its URL keeps its settings."""
        if self.is_ours:
            with self.connect() as session:
                session.execute(sql.SQL("ALTER SYSTEM SET autovacuum = {}").format(value))
                session.execute("SELECT pg_reload_conf()")

    def run(self, program: str, database: str, *arguments: object) -> None:
        """Run a client program such as ``pg_dump`` as the superuser."""
        server = self._embedded()
        command = [server.programs / program, "--dbname", server.url(database), *arguments]
        subprocess.run(command, check=True)

    def drop(self, database: str) -> None:
        """Drop the database if it exists, and end its connections."""
        with self.connect() as session:
            session.execute(_DROP.format(sql.Identifier(database)))

    def copied(
        self, name: str, port: int, options: Mapping[str, str], *, follows_through: int = 0
    ) -> PostgresServer:
        """Another server with a copy of all data, which does not run yet.

        :param options: server settings
        :param follows_through: it is a standby of this one until it is promoted, and reaches it at
            this port
        """
        copy = self.without_data(name, port, options)
        source = self._embedded()
        reached = replace(source, port=follows_through or source.port)
        account = source.account.subprocess_options if source.account else {}
        subprocess.run(  # type: ignore[call-overload]
            [
                *(str(source.programs / "pg_basebackup"), "--pgdata", str(copy.cluster)),
                *("--dbname", f"{reached.url()}?application_name={name}"),
                *("--checkpoint=fast", "--no-sync"),
                *(["--write-recovery-conf"] if follows_through else []),
            ],
            check=True,
            cwd="/",
            timeout=60,
            **account,
        )
        return copy

    def without_data(self, name: str, port: int, options: Mapping[str, str]) -> PostgresServer:
        """Another server for a copy of the data, which somebody puts into its ``cluster``."""
        source = self._embedded()
        data = private_directory(self.log.parent / f"{name}-{port}", source.account)
        options = {**source.options, **options}
        server = replace(source, name=name, data=data, port=port, options=options)
        copy = PostgresServer(self._launcher, server, self.log.with_name(f"{name}.log"))
        copy._password = self._password
        return copy

    @property
    def cluster(self) -> Path:
        """The directory of its data."""
        return self._embedded().data / "cluster"

    def _embedded(self) -> Postgres:
        if isinstance(self._where, str):
            pytest.skip("a server given by its URL cannot be copied")
        return self._where

    def _prepare_roles(self, session: psycopg.Connection[tuple[object, ...]]) -> None:
        """The superuser's password is set again, since ``initdb`` made it costly to check."""
        if isinstance(self._where, str):
            return
        if not session.execute("SELECT FROM pg_roles WHERE rolname = %s", [ROLE]).rowcount:
            session.execute(sql.SQL("CREATE ROLE {}").format(sql.Identifier(ROLE)))
        for role, password in ((ROLE, self._password), (SUPERUSER, self._where.password)):
            statement = sql.SQL("ALTER ROLE {} LOGIN PASSWORD {}")
            session.execute(statement.format(sql.Identifier(role), sql.Literal(password)))


class ValkeyServer(Server):
    """A Valkey. ``url`` is that of its database 0."""

    def __init__(self, launcher: Launcher, server: Valkey | str, log: Path) -> None:
        super().__init__(launcher, None if isinstance(server, str) else server, log)
        self.url = server if isinstance(server, str) else server.url()

    def client(self, *, timeout_s: float = 5.0) -> redis.Redis:
        """A new client for the test."""
        return redis.Redis.from_url(
            self.url, socket_timeout=timeout_s, socket_connect_timeout=timeout_s, **_UNNAMED
        )

    def unacknowledged(self) -> int:
        """Messages that the shop's workers have taken and not acknowledged."""
        with self.client() as client:
            return int(client.hlen("restocking.unacked"))

    def flush(self) -> None:
        """Delete all keys."""
        # Most tests begin with this, and a whole client costs several times as much.
        options = redis.connection.parse_url(self.url)
        connection = options.pop("connection_class", redis.Connection)(
            **options, protocol=2, socket_timeout=PATIENCE, **_UNNAMED
        )
        try:
            connection.send_command("FLUSHDB")
            connection.read_response()
        finally:
            connection.disconnect()

    def delete_data(self) -> None:
        """Make a server that does not run come back empty, as one without a disk does."""
        assert isinstance(self._server, Valkey)
        shutil.rmtree(self._server.data / "appendonlydir")

    def rewind(self, seconds: float) -> None:
        """Wait so long, then restore the data of before, as a restart from an old file does."""
        with self.client() as client, client.pipeline(transaction=True) as restored:
            restored.flushdb()
            for key, ttl, value in client.eval(_SNAPSHOT, 0):
                restored.restore(key, 0 if ttl < 0 else max(ttl, 1), value)  # 0 never expires
            time.sleep(seconds)
            restored.execute()


class Lab:
    """All servers of a test run. Each one runs after its ``start``."""

    def __init__(
        self,
        postgres_options: Mapping[str, str] | None = None,
        valkey_options: Mapping[str, str] | None = None,
    ) -> None:
        """``*_options``: server settings that replace the lab's own."""
        embedded = ServerFiles(LocalDirectory(TREE / ".local"))
        # The benchmark, which brings its own options, needs a real disk.
        self.directory = scratch(embedded.account, in_memory=not postgres_options)
        self._held = hold(self.directory)
        remove_abandoned(self.directory.parent)
        self.launcher = QuickLauncher(self.directory / "processes.json")
        self._ports = Ports()
        #: Ports of this lab that nobody uses any more.
        self.returned_ports: list[int] = []
        # Below the range of outgoing connections, so that the port of a killed server stays
        # free. At random, because other test runs may be in progress.
        self._next_port = random.randrange(20_000, 30_000)

        def valkey(name: str, options: Mapping[str, str]) -> ValkeyServer:
            given = os.environ.get(f"TEST_{name.upper()}_URL")
            server = given or Valkey(
                name=name,
                data=private_directory(self.directory / name, embedded.account),
                port=self.port(),
                password=secrets.token_urlsafe(16),
                program=embedded.valkey_program(),
                account=embedded.account,
                options={**options, **(valkey_options or {})},
            )
            return ValkeyServer(self.launcher, server, self._log(name))

        self.postgres = PostgresServer(
            self.launcher,
            os.environ.get("TEST_DATABASE_URL")
            or Postgres(
                data=private_directory(self.directory / "postgres", embedded.account),
                port=self.port(),
                password=secrets.token_urlsafe(16),
                programs=embedded.postgres_programs(),
                account=embedded.account,
                options={**_POSTGRES_OPTIONS, **(postgres_options or {})},
                durable=False,
            ),
            self._log("postgres"),
        )
        self.broker = valkey("broker", PERSISTENT)
        self.locks = valkey("locks", PERSISTENT)
        self.cache = valkey("cache", EVICTING)
        self.servers: list[Server] = [self.postgres, self.broker, self.locks, self.cache]

    def environment(self) -> dict[str, str]:
        """The environment variables with the URLs of these servers."""
        return {
            "DATABASE_URL": self.postgres.url,
            "BROKER_URL": self.broker.url,
            "LOCKS_URL": self.locks.url,
            "CACHE_URL": self.cache.url,
        }

    def port(self) -> int:
        """A free port. Each port is returned once."""
        port = self._ports.take(self._next_port)
        self._next_port = port + 1
        return port

    def close(self) -> None:
        """End all servers and remove their data."""
        for server in self.servers:
            server.shut_down()
        self.launcher.close()
        self._held.close()
        shutil.rmtree(self.directory, ignore_errors=True)

    def _log(self, name: str) -> Path:
        return self.directory / f"{name}.log"
