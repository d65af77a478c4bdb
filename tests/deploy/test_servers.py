import os
import shutil
import socket
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import psutil
import psycopg
import pytest
import redis

from deploy.local import TREE
from deploy.local.local_directory import LocalDirectory
from deploy.local.ports import HOST, Ports, is_free
from deploy.local.server_account import can_use, server_account
from deploy.local.servers.postgres import Postgres
from deploy.local.servers.server_files import ServerFiles
from deploy.local.servers.valkey import EVICTING, PERSISTENT, Valkey
from tests.lab.launching.launcher import Launcher
from tests.lab.launching.termination import group_and_descendants, kill, terminate_all
from tests.lab.scratch_directory import scratch
from tests.lab.scripts import run_script
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow

FIRST_PORT = 19_200
FILES = ServerFiles(LocalDirectory(TREE / ".local"))


@pytest.fixture
def directory() -> Iterator[Path]:
    """A directory that the servers' user can enter. Under root it cannot enter pytest's own."""
    directory = scratch(server_account())
    yield directory
    shutil.rmtree(directory)


@pytest.fixture
def launcher(directory: Path) -> Iterator[Launcher]:
    with Launcher(directory / "processes.json") as launcher:
        yield launcher


@pytest.fixture
def embedded(directory: Path) -> ServerFiles:
    return ServerFiles(LocalDirectory(directory / "home"))


@pytest.fixture
def postgres(embedded: ServerFiles) -> Postgres:
    return Postgres(
        data=embedded.data("postgres"),
        port=Ports().take(FIRST_PORT),
        password="of the owner",
        programs=FILES.postgres_programs(),
        account=embedded.account,
        durable=False,
    )


@pytest.fixture
def valkey(embedded: ServerFiles) -> Valkey:
    return Valkey(
        name="valkey",
        data=embedded.data("valkey"),
        port=Ports().take(FIRST_PORT + 100),
        password="pass word",
        program=FILES.valkey_program(),
        account=embedded.account,
    )


def test_a_taken_port_is_skipped() -> None:
    """Taken ports are skipped."""
    ports = Ports()
    first = ports.take(FIRST_PORT + 200)
    with socket.socket() as other:
        other.bind((HOST, first + 1))
        other.listen()

        assert not is_free(first + 1)
        assert ports.take(first) == first + 2, "the first was given out, the second is taken"


def test_the_search_passes_a_long_run_of_taken_ports_and_ends_at_the_highest(monkeypatch):
    monkeypatch.setattr("deploy.local.ports._reserve", lambda port: port == FIRST_PORT + 1000)
    monkeypatch.setattr("deploy.local.ports.is_free", lambda _: True)
    assert Ports().take(FIRST_PORT) == FIRST_PORT + 1000
    with pytest.raises(RuntimeError, match=r"no free port between 65000 and 65535"):
        Ports().take(65_000)


def test_two_runs_that_start_together_never_share_a_port() -> None:
    """Nobody listens yet. The port is free again when its process has ended."""
    first = Ports().take(FIRST_PORT + 400)
    script = f"from deploy.local.ports import Ports; print(Ports().take({first}))"

    assert [int(run_script(script).stdout) for _ in range(2)] == [first + 1] * 2


def test_a_listener_on_all_interfaces_takes_the_port_too() -> None:
    port = Ports().take(FIRST_PORT + 300)
    with socket.socket() as other:
        other.bind(("0.0.0.0", port))  # noqa: S104
        other.listen()

        assert not is_free(port)


def test_postgres_keeps_its_commits_when_it_is_killed(
    launcher: Launcher, postgres: Postgres
) -> None:
    postgres.prepare()
    process, record = launcher.popen(postgres.command())
    wait_until(postgres.is_ready)
    # Containers have little of it, and a killed server leaves its files there.
    assert "/dev/shm/PostgreSQL" not in Path(f"/proc/{process.pid}/maps").read_text()
    url = postgres.ensure_database("shop", "seller", "s:e/c@r?t")
    with psycopg.connect(url) as session:
        session.execute("CREATE TABLE kept AS SELECT 42 AS answer")
    process.kill()
    process.wait()
    kill(group_and_descendants(record))

    postgres.prepare()
    process, record = launcher.popen(postgres.command())
    wait_until(postgres.is_ready)

    with psycopg.connect(postgres.ensure_database("shop", "seller", "s:e/c@r?t")) as session:
        assert session.execute("SELECT answer FROM kept").fetchone() == (42,)
        assert session.execute("SELECT count(*) FROM pg_stat_statements").fetchone() is not None
        assert session.execute("SHOW is_superuser").fetchone() == ("off",)
    terminate_all([record])
    assert process.wait() == 0


def test_postgres_needs_a_password_and_does_not_run_as_root(
    launcher: Launcher, postgres: Postgres
) -> None:
    postgres.prepare()
    process, record = launcher.popen(postgres.command())
    wait_until(postgres.is_ready)

    with pytest.raises(psycopg.OperationalError, match="password authentication failed"):
        psycopg.connect(postgres.url(password="guess"))
    assert psutil.Process(process.pid).uids().real != 0
    terminate_all([record])
    process.wait()


def test_postgres_starts_after_an_interrupted_start(launcher: Launcher, postgres: Postgres) -> None:
    """There is an incomplete data directory, and a pid file with the id of another process."""
    (postgres.data / "draft").mkdir()
    (postgres.data / "draft" / "PG_VERSION").write_text("18")
    postgres.prepare()
    (postgres.data / "cluster" / "postmaster.pid").write_text(f"{os.getpid()}\n")

    postgres.prepare()
    process, record = launcher.popen(postgres.command())

    wait_until(postgres.is_ready)
    terminate_all([record])
    assert process.wait() == 0


def test_postgres_refuses_data_of_another_version(postgres: Postgres) -> None:
    postgres.prepare()
    (postgres.data / "cluster" / "PG_VERSION").write_text("9\n")

    with pytest.raises(RuntimeError, match="holds data of PostgreSQL 9, but"):
        postgres.prepare()


def test_a_persistent_valkey_keeps_its_data_and_evicts_nothing(
    launcher: Launcher, valkey: Valkey
) -> None:
    valkey.prepare()
    process, _ = launcher.popen(valkey.command())
    wait_until(valkey.is_ready)
    with valkey.client() as client:
        client.set("kept", "42")
        wait_until(lambda: client.info("persistence")["aof_pending_bio_fsync"] == 0)
        assert client.config_get("maxmemory-policy") == {"maxmemory-policy": "noeviction"}
    process.kill()
    process.wait()

    process, record = launcher.popen(valkey.command())
    wait_until(valkey.is_ready)

    with valkey.client() as client:
        assert client.get("kept") == b"42"
    stranger = replace(valkey, password="guess").client()
    with stranger, pytest.raises(redis.AuthenticationError):
        stranger.ping()
    terminate_all([record])
    process.wait()


def test_an_evicting_valkey_removes_old_keys(launcher: Launcher, valkey: Valkey) -> None:
    cache = replace(valkey, options={**EVICTING, "maxmemory": "3mb"})
    cache.prepare()
    process, record = launcher.popen(cache.command())
    wait_until(cache.is_ready)

    with cache.client() as client:
        for number in range(64):
            client.set(f"page-{number}", b"x" * 65_536)
        assert 0 < client.dbsize() < 64
    terminate_all([record])
    process.wait()
    assert PERSISTENT["maxmemory-policy"] == "noeviction"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root runs servers as another user")
def test_server_files_are_outside_if_their_user_cannot_enter_the_tree(directory: Path) -> None:
    """Works as root, also from a clone under /root."""
    closed = directory / "closed"
    closed.mkdir(mode=0o700)
    embedded = ServerFiles(LocalDirectory(closed / ".local"))
    data = embedded.data("postgres")
    try:
        assert not data.is_relative_to(closed)
        assert can_use(embedded.account, data)
        assert ServerFiles(LocalDirectory(closed / ".local")).data("postgres") == data
        (data / "of a former tree").touch()
        shutil.rmtree(closed / ".local")

        assert list(ServerFiles(LocalDirectory(closed / ".local")).data("postgres").iterdir()) == []
    finally:
        shutil.rmtree(data.parent)


def test_secrets_are_kept_and_private(tmp_path: Path) -> None:
    home = LocalDirectory(tmp_path / ".local")

    secret = home.secret("django")

    assert LocalDirectory(tmp_path / ".local").secret("django") == secret
    assert home.secret("other") != secret
    (file,) = (tmp_path / ".local").glob("*/django")
    assert file.stat().st_mode & 0o777 == 0o600


def test_a_failed_download_names_the_alternatives_in_one_line(embedded, monkeypatch, tmp_path):
    (tmp_path / "rattler.py").write_text("raise OSError('no network')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.delenv("SERVERS", raising=False)

    with pytest.raises(RuntimeError, match=r"^The download .*HTTPS_PROXY.*SERVERS=system\.$"):
        embedded.valkey_program()


def test_the_servers_of_the_system_are_used_on_request(embedded, monkeypatch, tmp_path):
    (tmp_path / "redis-server").touch(mode=0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("SERVERS", "system")

    assert embedded.valkey_program() == tmp_path / "redis-server"
    with pytest.raises(RuntimeError, match="no-such-server is not installed"):
        embedded.program("no-such-server")
    monkeypatch.setenv("SERVERS", "sytsem")
    with pytest.raises(RuntimeError, match="must be conda-forge or system"):
        embedded.valkey_program()
