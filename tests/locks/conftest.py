"""Fixtures for the tests of leases, of the cache and of the admin pages."""

from collections.abc import Callable, Iterator

import pytest

from deploy.local import TREE
from deploy.local.local_directory import LocalDirectory
from deploy.local.private_files import private_directory
from deploy.local.servers.server_files import ServerFiles
from deploy.local.servers.valkey import Valkey
from locks.cache import counters as cache_counters
from locks.leases import counters, forced_release, this_thread
from locks.leases.forced_release import Guard
from tests.lab.services import Lab, ValkeyServer

SpareServers = Callable[..., ValkeyServer]


@pytest.fixture(autouse=True)
def _no_unsent_counts() -> None:
    """Counts of earlier tests would add requests, or make one so long that it arrives in parts."""
    counters.unsent.take()
    cache_counters._unsent.take()


@pytest.fixture(autouse=True)
def _forget_unreleased_leases() -> Iterator[None]:
    """A later test's helper would not wait for a key that this thread still seems to hold."""
    yield
    vars(this_thread._thread).clear()


@pytest.fixture(autouse=True)
def guards(monkeypatch: pytest.MonkeyPatch) -> list[Guard]:
    """The guards of forced releases: only those that the test adds."""
    guards: list[Guard] = []
    monkeypatch.setattr(forced_release, "_guards", guards)
    return guards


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
