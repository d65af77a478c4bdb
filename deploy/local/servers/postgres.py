"""An embedded PostgreSQL server."""

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import quote

import psutil
import psycopg
from psycopg import sql

from deploy.local.command import Command
from deploy.local.ports import HOST
from deploy.local.server_account import Account

#: The platform itself logs in with an ordinary role.
SUPERUSER = "postgres"

#: The built-in sort order, which does not depend on the locales of the system. Since PostgreSQL 17.
_LOCALE = ("--locale-provider=builtin", "--builtin-locale=C.UTF-8", "--locale=C")
_OPTIONS = {
    "listen_addresses": HOST,
    "unix_socket_directories": "",
    "password_encryption": "scram-sha-256",
    "shared_preload_libraries": "pg_stat_statements",
    "max_connections": "200",
    "shared_buffers": "128MB",
    "max_wal_size": "512MB",
    # Not in /dev/shm, which is small in containers and keeps the files of a killed server.
    "dynamic_shared_memory_type": "mmap",
    "timezone": "UTC",
    "log_timezone": "UTC",
    "log_min_messages": "warning",
    "log_checkpoints": "off",
    "log_line_prefix": "%p ",
}
#: For temporary data. A power failure may destroy it, but commits still survive ``kill -9``.
_NOT_DURABLE = {"fsync": "off", "full_page_writes": "off"}


@dataclass(frozen=True)
class Postgres:
    """A PostgreSQL server on a loopback port, with a password for each role.

    ``options`` are server settings and replace those made here. With ``durable=False`` the data
    does not survive a power failure. ``locale`` are options of ``initdb``.
    """

    data: Path
    port: int
    password: str
    programs: Path
    account: Account | None
    options: Mapping[str, str] = field(default_factory=dict)
    durable: bool = True
    name: str = "postgres"
    locale: Sequence[str] = _LOCALE

    def prepare(self) -> None:
        """Create the data directory if there is none.

        Raises ``RuntimeError`` when the data is of another major version, and
        ``subprocess.CalledProcessError`` when ``initdb`` fails.
        """
        if not self._cluster.exists():
            self._initialise()
        wanted = self._major()
        found = (self._cluster / "PG_VERSION").read_text().strip()
        if found != wanted:
            raise RuntimeError(
                f"{self._cluster} holds data of PostgreSQL {found}, but {wanted} is installed; "
                "move the data away to start with an empty database"
            )
        self._remove_stale_pid_file()

    def command(self, stage: int = 0) -> Command:
        options = {**_OPTIONS, **({} if self.durable else _NOT_DURABLE), **self.options}
        options["port"] = str(self.port)
        if "scram_iterations" in options and int(self._major()) < 16:
            del options["scram_iterations"]  # an unknown setting would stop the server
        argv = [str(self.programs / "postgres"), "-D", str(self._cluster)]
        for name, value in options.items():
            argv += ["-c", f"{name}={value}"]
        return Command(
            name=self.name,
            argv=argv,
            env={"PATH": os.defpath, "LC_ALL": "C"},
            cwd=Path("/"),
            account=self.account,
            stop_signal=signal.SIGINT,  # Ends sessions instead of waiting for them.
            grace_s=20,
            stage=stage,
        )

    def is_ready(self) -> bool:
        try:
            with self.connect(connect_timeout=2):
                return True
        except psycopg.OperationalError:
            return False

    def connect(
        self, database: str = "postgres", *, connect_timeout: int = 10
    ) -> psycopg.Connection[tuple[object, ...]]:
        """A connection of the superuser, in autocommit mode."""
        return psycopg.connect(self.url(database), autocommit=True, connect_timeout=connect_timeout)

    def url(self, database: str = "postgres", role: str = SUPERUSER, password: str = "") -> str:
        """The URL of a database for a role; without ``password`` for the superuser."""
        word = quote(password or self.password, safe="")
        return f"postgresql://{role}:{word}@{HOST}:{self.port}/{database}"

    def ensure_database(self, database: str, role: str, password: str) -> str:
        """Create a role and its database unless they exist; return the URL."""
        self.ensure_role(role, password)
        with self.connect() as session:
            found = "SELECT 1 FROM pg_database WHERE datname = %s"
            if not session.execute(found, [database]).fetchone():
                session.execute(
                    sql.SQL("CREATE DATABASE {} OWNER {}").format(
                        sql.Identifier(database), sql.Identifier(role)
                    )
                )
        with self.connect(database) as session:
            session.execute("CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
        return self.url(database, role, password)

    def ensure_role(self, role: str, password: str) -> None:
        """Create an ordinary role, or change its password."""
        with self.connect() as session:
            known = session.execute("SELECT 1 FROM pg_roles WHERE rolname = %s", [role]).fetchone()
            session.execute(
                sql.SQL("{} ROLE {} LOGIN PASSWORD {}").format(
                    sql.SQL("ALTER" if known else "CREATE"),
                    sql.Identifier(role),
                    sql.Literal(password),
                )
            )

    @property
    def _cluster(self) -> Path:
        return self.data / "cluster"

    def _initialise(self) -> None:
        # Created under another name, so that an interrupted start leaves no incomplete data.
        draft = self.data / "draft"
        shutil.rmtree(draft, ignore_errors=True)
        with tempfile.NamedTemporaryFile("w", dir=self.data, prefix="pw") as secret:
            secret.write(self.password)
            secret.flush()
            if self.account:
                os.fchown(secret.fileno(), self.account.uid, self.account.gid)
            self._run(
                "initdb",
                f"--pgdata={draft}",
                f"--username={SUPERUSER}",
                f"--pwfile={secret.name}",
                "--auth=scram-sha-256",
                "--encoding=UTF8",
                *(self.locale if int(self._major()) >= 17 else ["--locale=C"]),
                *([] if self.durable else ["--no-sync"]),
            )
        draft.rename(self._cluster)

    def _major(self) -> str:
        printed = self._run("postgres", "--version")  # "postgres (PostgreSQL) 18.6"
        return printed.split()[2].partition(".")[0]

    def _run(self, program: str, *arguments: str) -> str:
        options = self.account.subprocess_options if self.account else {}
        done = subprocess.run(  # type: ignore[call-overload]
            [str(self.programs / program), *arguments],
            cwd="/",
            env={"PATH": os.defpath, "LC_ALL": "C"},
            capture_output=True,
            text=True,
            check=False,
            **options,
        )
        if done.returncode:
            raise RuntimeError(f"{program} failed: {done.stderr.strip() or done.stdout.strip()}")
        return str(done.stdout)

    def _remove_stale_pid_file(self) -> None:
        # After kill -9 another process may have the id that the file contains. Then PostgreSQL
        # refuses to start.
        file = self._cluster / "postmaster.pid"
        if not file.exists():
            return
        try:
            process = psutil.Process(int(file.read_text().split("\n", 1)[0]))
            if process.cwd() == str(self._cluster.resolve()):
                return
        except psutil.Error, ValueError:
            pass
        file.unlink()
