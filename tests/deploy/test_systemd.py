"""The units in ``deploy/systemd``."""

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import httpx
import pytest

from config import celery_app
from deploy.local import TREE, platform_commands
from deploy.local.ports import HOST
from deploy.local.private_files import private_directory
from deploy.local.server_account import server_account
from operations.definitions import registry
from operations.engine.broker.messages import queue_name
from operations.models import Node
from sekali.conf import Conf
from tests.deploy.time_limits import longest_time_limit
from tests.inventory.shop_tasks import add_role
from tests.lab.certificates import readable_certificate
from tests.lab.process import Process
from tests.lab.processes import Stack
from tests.lab.waiting import wait_until
from tests.lab.without_tls import WITHOUT_TLS

FOLDER = TREE / "deploy" / "systemd"
UNITS = sorted(path.name for path in FOLDER.glob("*.*") if path.is_file())


def option(unit: str, name: str) -> str:
    (value,) = re.findall(rf"^{name}=(.*)$", (FOLDER / unit).read_text(), re.MULTILINE)
    return str(value)


def test_the_time_to_stop_is_longer_than_that_of_the_processes() -> None:
    grace = vars(Conf)["SEKALI_SHUTDOWN_GRACE"].default
    assert float(option("sekali-api.service", "TimeoutStopSec")) > grace + 1
    worker = float(option("sekali-worker@.service", "TimeoutStopSec"))
    assert worker > longest_time_limit() + 1


def test_each_service_starts_a_role_and_the_target_starts_services() -> None:
    start = (TREE / "deploy" / "start").read_text()
    for unit in UNITS:
        if unit.endswith(".service"):
            role = option(unit, "ExecStart").removeprefix("/opt/sekali/deploy/start ").split()[0]
            assert f"\n    {role})" in start
    for wanted in option("sekali.target", "Wants").split():
        assert re.sub("@.*[.]", "@.", wanted) in UNITS


def test_each_service_can_be_started_at_boot() -> None:
    """By the target, or after ``systemctl enable``. Migrations run before a new version only."""
    wanted = re.sub("@[^.]*[.]", "@.", option("sekali.target", "Wants")).split()
    for unit in UNITS:
        if unit.endswith(".service") and unit not in {*wanted, "sekali-migrate.service"}:
            assert option(unit, "WantedBy") == "sekali.target"
    assert option("sekali-worker@.service", "WantedBy") == "sekali.target"


@pytest.mark.release
def test_services_tell_when_they_are_ready(stack: Stack, tmp_path: Path) -> None:
    """Those with ``Type=notify``. Systemd waits for that before it starts what comes after them."""
    notifying = [unit for unit in UNITS if "Type=notify" in (FOLDER / unit).read_text()]
    starts: dict[str, Callable[..., object]] = {
        "sekali-api.service": stack.add_api,
        "sekali-dispatcher.service": stack.add_dispatcher,
        "sekali-exporter.service": stack.add_exporter,
        "sekali-worker@.service": stack.add_celery_worker,
    }
    assert notifying == sorted(starts)
    for unit, start in starts.items():
        # The path of a socket may have a hundred characters only.
        address = f"@{tmp_path.name}-{unit}"
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
            systemd.bind(address.replace("@", "\0", 1))
            systemd.settimeout(180)
            start(env={"NOTIFY_SOCKET": address})
            assert systemd.recv(100).splitlines()[0] == b"READY=1"


@pytest.mark.slow
def test_the_worker_role_with_threads_is_ready_alive_and_stops(
    stack: Stack, tmp_path: Path
) -> None:
    address, alive = f"@{tmp_path.name}-threads", tmp_path / "alive"
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    env = {**stack.env, "PATH": path, "NOTIFY_SOCKET": address, "SEKALI_ALIVE_PATH": str(alive)}
    (options,) = re.findall("OPTIONS=(.*)", (FOLDER / "sekali-worker@.service").read_text())
    argv = [str(TREE / "deploy" / "start"), "worker", "--hostname", "mail@%h", *options.split()]
    worker = stack.process(replace(platform_commands.worker(env, "worker"), argv=argv))
    stack.workers.append(worker)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(address.replace("@", "\0", 1))
        systemd.settimeout(180)
        worker.start()
        assert systemd.recv(100).splitlines()[0] == b"READY=1"
    wait_until(alive.exists)
    of_mail = Node.objects.filter(name__startswith="mail@", pool="threads")
    wait_until(of_mail.filter(queues=["sekali.op.purchases.purchase"]).exists)
    assert worker.terminate() == 0


@pytest.mark.slow
def test_the_role_worker_reads_every_queue_and_restocking_only_those_of_tasks(stack):
    def queues_of(role):
        name = add_role(stack, role).name
        nodes = Node.objects.filter(name__startswith=f"{name}@", role="celery_worker")
        return set(wait_until(nodes.values_list("queues", flat=True).first))

    of_tasks = set(celery_app.amqp.queues)
    assert queues_of("restocking") == of_tasks
    assert queues_of("worker") == {*of_tasks, *map(queue_name, registry.queues())}


def socket_unit(port: int, *command: str) -> list[str]:
    return [sys.executable, "-m", "tests.deploy.socket_unit", str(port), *command]


@pytest.mark.release
def test_a_restart_refuses_no_connection(stack: Stack) -> None:
    """With the socket unit. Without it, clients cannot connect for a moment."""
    port = stack.lab.port()
    stack.env["SEKALI_SHUTDOWN_GRACE"] = "50"
    api = platform_commands.api(stack.env, port, processes=2)
    unit = socket_unit(port, *api.argv)
    command = replace(api, name="socket-unit", argv=unit)
    kept = stack.process(command, lambda unit: "listening" in unit.output()).start()
    try:
        assert refused_while(f"http://{HOST}:{port}", lambda: restart(kept)) == 0
    finally:
        kept.discard()
    stack.start(workers=0, dispatchers=0, sandbox=False)
    assert refused_while(stack.api_url, stack.apis[0].restart) > 0


def restart(unit: Process) -> None:
    os.kill(unit.pid, signal.SIGHUP)
    wait_until(lambda: "ended 1" in unit.output(), timeout=240)


def refused_while(url: str, happens: Callable[[], object]) -> int:
    """How many of many clients are refused from before to after an event, each on a connection of
    its own. All others are answered."""
    over = threading.Event()

    def status() -> int:
        return httpx.get(f"{url}/healthz", timeout=240, verify=WITHOUT_TLS).status_code

    def ask(_: int) -> Counter[str]:
        answers = Counter[str]()
        while not over.wait(0.05):
            try:
                answers[str(status())] += 1
            except httpx.NetworkError, httpx.RemoteProtocolError:
                answers["refused"] += 1
        return answers

    with ThreadPoolExecutor(4) as pool:
        asking = [pool.submit(ask, number) for number in range(4)]
        try:
            assert status() == 200
            happens()
            assert status() == 200
        finally:
            over.set()
        answers = sum((done.result() for done in asking), Counter[str]())
    assert answers.keys() <= {"200", "refused"}
    return answers["refused"]


@pytest.fixture
def installed(tmp_path: Path) -> Path:
    """The units, for this tree in place of ``/opt/sekali``."""
    if shutil.which("systemd-analyze") is None:
        pytest.skip("systemd is not installed")
    shutil.copytree(FOLDER, tmp_path, dirs_exist_ok=True)
    for path in tmp_path.rglob("*"):
        if path.is_file():
            path.write_text(path.read_text().replace("/opt/sekali", str(TREE)))
    return tmp_path


def analyze(folder: Path, *arguments: str) -> str:
    done = subprocess.run(
        ["systemd-analyze", *arguments],
        # Only these units, and those of the system.
        env={**os.environ, "SYSTEMD_UNIT_PATH": f"{folder}:", "SYSTEMD_COLORS": "0"},
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    return done.stdout + done.stderr


@pytest.mark.slow
def test_systemd_finds_nothing_wrong(installed: Path) -> None:
    units = [str(installed / unit) for unit in UNITS]
    said = analyze(installed, "verify", "--man=no", *units)
    assert [line for line in said.splitlines() if "sekali" in line] == []


@pytest.mark.slow
def test_each_service_is_hardened(installed: Path) -> None:
    """Systemd's measure goes from 0, all is forbidden, to 10, nothing is."""
    for unit in UNITS:
        if unit.endswith(".service"):
            said = analyze(installed, "security", "--offline=true", str(installed / unit))
            (level,) = re.findall(r"Overall exposure level for \S+: ([\d.]+)", said)
            assert float(level) < 2, unit


@pytest.mark.release
def test_postgresql_is_reached_with_tls(lab, postgres, request):
    """``ProtectHome=yes`` mounts a directory that nobody may enter, and ``tmpfs`` an empty one."""
    account = server_account()
    keys, homes = (private_directory(lab.directory / name, account) for name in ("keys", "homes"))
    readable_certificate(keys)
    (keys / "key.pem").chmod(0o600)
    shutil.chown(keys / "key.pem", keys.stat().st_uid)
    tls = {"ssl": "on", "ssl_cert_file": f"{keys}/cert.pem", "ssl_key_file": f"{keys}/key.pem"}

    def is_encrypted(protect_home, sslmode):
        homes.chmod({"yes": 0o000, "tmpfs": 0o755}[protect_home])
        query = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()"
        done = subprocess.run(
            [server._embedded().programs / "psql", "-XAtc", query, server.superuser_url],
            env={"HOME": f"{homes}/sekali", "PGSSLMODE": sslmode},
            cwd="/",
            capture_output=True,
            check=False,
            **(account.subprocess_options if account else {}),
        )
        homes.chmod(0o755)
        return done.stdout == b"t\n"

    server = postgres.copied("tls", lab.port(), tls)
    server.start()
    request.addfinalizer(server.shut_down)
    for sslmode in ("require", "prefer"):
        assert is_encrypted(option("sekali-.service.d/common.conf", "ProtectHome"), sslmode)
        assert not is_encrypted("yes", sslmode)
