"""Two ways to back PostgreSQL up and to restore it, by the commands of the runbook."""

import os
import re
import subprocess
import sys
from abc import ABC, abstractmethod
from pathlib import Path
from textwrap import dedent

from deploy.local import TREE
from deploy.local.local_directory import LocalDirectory
from deploy.local.private_files import private_directory
from deploy.local.servers.server_files import ServerFiles
from tests.lab.services import DATABASE, Lab, PostgresServer
from tests.lab.waiting import wait_until

_PAGE = (TREE / "docs" / "runbook" / "restore.md").read_text()
_BLOCKS = re.findall(r"^ *```bash\n(.*?)^ *```", _PAGE, re.DOTALL | re.MULTILINE)
_DUMP, _BASE_BACKUP, _RESTORE_DUMP, _RESTORE_MOMENT = map(dedent, _BLOCKS)
_PAYMENTS = (TREE / "purchases" / "README.md").read_text()
(RECOVER,) = re.findall(r"^```bash\n(.*?)^```", _PAYMENTS, re.DOTALL | re.MULTILINE)
#: Settings of a server that archives its log.
_ARCHIVING = dict(re.findall(r"^(archive_\w+) = '?(.+?)'?$", _PAGE, re.MULTILINE))


class Backup(ABC):
    """A platform's database, and the server into which it is restored."""

    def __init__(self, lab: Lab) -> None:
        files = ServerFiles(LocalDirectory(TREE / ".local"))
        self._lab = lab
        self._account = files.account
        self._programs = files.postgres_programs()
        self._folder = private_directory(lab.directory / f"backup-{lab.port()}", files.account)
        self._servers: list[PostgresServer] = []

    @abstractmethod
    def begin(self, url: str) -> str:
        """Prepare the backup of a database; return the URL that the platform must use."""

    @abstractmethod
    def back_up(self) -> None:
        """The platform wants to come back to this moment."""

    @abstractmethod
    def restore(self, moment: str) -> str:
        """Return the URL of the restored database."""

    def close(self) -> None:
        for server in self._servers:
            server.shut_down()

    def run(self, command: str, **variables: str) -> None:
        """Run a command of the runbook as the user of the servers."""
        path = f"{self._programs}:{Path(sys.executable).parent}:{os.environ['PATH']}"
        env = {"PATH": path, "BACKUP": f"{self._folder}/copy", **variables}
        account = self._account.subprocess_options if self._account else {}
        subprocess.run(  # type: ignore[call-overload]
            ["bash", "-ec", command], cwd="/", env=env, timeout=60, check=True, **account
        )

    def _start(self, server: PostgresServer) -> PostgresServer:
        self._servers.append(server)
        server.start()
        return server


class Dump(Backup):
    """``pg_dump``: everything as it was when the backup was made."""

    def begin(self, url: str) -> str:
        self._url = url
        return url

    def back_up(self) -> None:
        self.run(_DUMP, DATABASE_URL=self._url)

    def restore(self, moment: str) -> str:  # noqa: ARG002
        empty = self._lab.postgres.copied("restored", self._lab.port(), {})
        url = self._start(empty).create("sekali")
        self.run(_RESTORE_DUMP, DATABASE_URL=url)
        return url


class BaseBackup(Backup):
    """A copy of all files, and the log since then: everything as it was at any later moment."""

    def begin(self, url: str) -> str:  # noqa: ARG002
        wal = private_directory(self._folder / "wal", self._account)
        options = {name: it.replace("/backup/wal", f"{wal}") for name, it in _ARCHIVING.items()}
        assert options.keys() == {"archive_mode", "archive_command", "archive_timeout"}
        lab = self._lab
        self._source = self._start(lab.postgres.copied("archiving", lab.port(), options))
        self.run(_BASE_BACKUP, REPLICATION_URL=self._source.superuser_url)
        return self._source.url_of(f"{DATABASE}_one")

    def back_up(self) -> None:
        """The log has it."""

    def restore(self, moment: str) -> str:
        with self._source.connect() as session:
            (last,) = session.execute("SELECT pg_walfile_name(pg_switch_wal())").fetchone() or ()
            archived = "SELECT last_archived_wal >= %s FROM pg_stat_archiver"
            wait_until(lambda: session.execute(archived, [last]).fetchone() == (True,))
        self._source.kill()
        restored = self._source.without_data("restored", self._lab.port(), {"archive_mode": "off"})
        folder = {"PGDATA": f"{restored.cluster}", "ARCHIVE": f"{self._folder}/wal"}
        self.run(_RESTORE_MOMENT, BACKUP_TIME=moment, **folder)
        self._start(restored)
        with restored.connect() as session:
            replaying = "SELECT pg_is_in_recovery()"
            wait_until(lambda: session.execute(replaying).fetchone() == (False,))
        return restored.url_of(f"{DATABASE}_one")
