"""Further Valkey servers, with options of a test's own."""

from collections.abc import Callable, Iterator

import pytest

from deploy.local import TREE
from deploy.local.local_directory import LocalDirectory
from deploy.local.private_files import private_directory
from deploy.local.servers.server_files import ServerFiles
from deploy.local.servers.valkey import Valkey
from tests.lab.services import Lab, ValkeyServer

SpareServers = Callable[..., ValkeyServer]


@pytest.fixture
def spare(lab: Lab) -> Iterator[SpareServers]:
    """Starts further servers: ``spare("name", maxmemory="2mb")``."""
    started: list[ValkeyServer] = []
    embedded = ServerFiles(LocalDirectory(TREE / ".local"))

    def start(name: str, **options: str) -> ValkeyServer:
        directory = lab.directory / f"spare-{name}-{lab.port()}"
        valkey = Valkey(
            name=name,
            data=private_directory(directory, embedded.account),
            port=lab.port(),
            password="spare",
            program=embedded.valkey_program(),
            account=embedded.account,
            options={
                "save": '""',
                "masterauth": "spare",
                "repl-diskless-sync-delay": "0",
                **{key.replace("_", "-"): value for key, value in options.items()},
            },
        )
        server = ValkeyServer(lab.launcher, valkey, lab.directory / f"spare-{name}.log")
        server.start()
        started.append(server)
        return server

    yield start
    for server in started:
        server.recover()
        server.shut_down()
