"""The files of ``deploy/container``, and each role as they start it."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from deploy.local import TREE
from deploy.local.command import Command
from deploy.local.django_checks import PRODUCTION
from sekali.conf import Conf
from tests.deploy.container_image import FILE, Image, read_image
from tests.deploy.time_limits import longest_time_limit
from tests.lab.process import Process
from tests.lab.services import Lab, PostgresServer, ValkeyServer
from tests.lab.waiting import wait_until

FOLDER = TREE / "deploy" / "container"
COMPOSE: dict[str, Any] = yaml.safe_load((FOLDER / "compose.yml").read_text())
SERVICES: dict[str, Any] = COMPOSE["services"]
OURS = {name: it for name, it in SERVICES.items() if "SEKALI_IMAGE" in it["image"]}
#: What has no default.
PASSWORDS = set(re.findall(r"\$\{(\w+):\?", str(COMPOSE)))
_VARIABLE = re.compile(r"\$\{(\w+)(?::([-?])((?:[^{}]|\{[^}]*\})*))?\}")


def filled_in(text: str, variables: dict[str, str]) -> str:
    """Replace ``${NAME}``, ``${NAME:-default}`` and ``${NAME:?error}`` as compose does."""

    def value(match: re.Match[str]) -> str:
        name, operator, rest = match.groups()
        if variables.get(name):
            return variables[name]
        assert operator == "-", f"{name} is not set"
        return filled_in(rest, variables)

    # A default may contain another variable.
    return _VARIABLE.sub(value, text).replace("$$", "$")


def seconds(text: str) -> float:
    assert text.endswith("s")
    return float(text[:-1])


def test_the_image_runs_without_root_and_each_role_has_a_service() -> None:
    image = read_image()
    assert len(image.stages) == 2
    assert image.stages[0] == image.from_stages[0][0]
    assert image.user.split(":")[0] not in {"root", "0"}
    assert {service["command"][0] for service in OURS.values()} == set(OURS)
    for service in OURS.values():
        assert service["read_only"]
        assert service["cap_drop"] == ["ALL"]


def test_servers_start_before_the_platform_and_end_after_it() -> None:
    """Compose ends a service before those that it depends on."""

    def needed(name: str) -> set[str]:
        direct = set(SERVICES[name].get("depends_on", {}))
        return direct.union(*map(needed, direct))

    for name in OURS.keys() - {"migrate"}:
        assert needed(name) == {"migrate", "postgres", "broker", "cache", "rabbitmq"}, name


def test_the_time_to_stop_is_longer_than_that_of_the_processes() -> None:
    grace = vars(Conf)["SEKALI_SHUTDOWN_GRACE"].default
    assert seconds(SERVICES["api"]["stop_grace_period"]) > grace + 1
    assert seconds(SERVICES["worker"]["stop_grace_period"]) > longest_time_limit() + 1


def test_mounted_files_exist_and_passwords_are_never_written_down() -> None:
    for service in SERVICES.values():
        for volume in service.get("volumes", []):
            source = volume.partition(":")[0]
            assert source in COMPOSE["volumes"] or (FOLDER / source).exists(), source
        for name, value in service.get("environment", {}).items():
            if re.search("PASS|SECRET|TOKEN|AUTH", name):
                assert value.startswith(("$", "admin:$")), name


def test_people_reach_a_service_only_from_this_machine() -> None:
    for name, service in SERVICES.items():
        assert all(port.startswith("127.0.0.1:") for port in service.get("ports", [])), name


def test_alerts_go_to_a_service() -> None:
    prometheus = yaml.safe_load((FOLDER / "prometheus.yml").read_text())
    (group,) = prometheus["alerting"]["alertmanagers"][0]["static_configs"]
    for target in group["targets"]:
        assert target.split(":")[0] in SERVICES


def test_the_image_has_the_packages_for_open_telemetry():
    assert "otel.txt" in FILE.read_text()


@pytest.mark.slow
def test_the_services_pass_the_checks_for_production(lab) -> None:
    """With what only its owner knows: the public name, TLS, and the accounts at other services."""
    passwords = {name: f"{name}-of-this-test-" * 3 for name in PASSWORDS}
    given = {
        name: filled_in(value, passwords) for name, value in SERVICES["api"]["environment"].items()
    }
    # The names of the containers lead nowhere here.
    given |= {"PGHOSTADDR": "127.0.0.1", "PGPORT": str(lab.port())}
    done = subprocess.run(
        [sys.executable, "manage.py", "check", "--deploy", "--fail-level", "WARNING"],
        cwd=TREE,
        env={"PATH": os.environ["PATH"], **PRODUCTION, **given},
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert done.returncode == 0, done.stderr


class Containers:
    """Starts the roles as compose would, without containers."""

    def __init__(self, lab: Lab, image: Image, root: Path, servers: dict[str, str]) -> None:
        self._lab = lab
        self._image = image
        self._root = root
        self._servers = servers
        # Only those that have no default: so do people who follow docs/deploy.md.
        self._variables = {name: f"of-this-test-{name}" for name in PASSWORDS}
        image.build(root)

    def environment(self, name: str) -> dict[str, str]:
        """The variables of the image and of the service, and no other."""
        given = {
            variable: filled_in(value, self._variables)
            for variable, value in SERVICES[name]["environment"].items()
        }
        return {
            **self._image.environment(self._root),
            **given,
            **self._servers,
            # What /tmp is in a container.
            "TMPDIR": os.environ["TMPDIR"],
            "SEKALI_ALIVE_PATH": str(self._root / f"{name}-alive"),
        }

    def process(self, name: str, *options: str) -> Process:
        """A service that is not started yet."""
        entry = self._image.path(self._root, self._image.entrypoint[0])
        command = Command(
            name=name,
            argv=[str(entry), *SERVICES[name]["command"], *options],
            env=self.environment(name),
            cwd=self._image.path(self._root, self._image.directory),
        )
        return Process(self._lab.launcher, command, self._root / f"{name}.log")

    def files(self) -> set[Path]:
        """What is in the directory of the application."""
        return set(self._image.path(self._root, self._image.directory).rglob("*"))

    def is_healthy(self, name: str, port: int) -> bool:
        """Run the health check of the service. Its port is replaced by ``port``."""
        kind, *command = SERVICES[name]["healthcheck"]["test"]
        words = ["sh", "-c", *command] if kind == "CMD-SHELL" else command
        done = subprocess.run(
            [
                re.sub(r"localhost:\d+", f"localhost:{port}", word).replace("$$", "$")
                for word in words
            ],
            cwd=self._image.path(self._root, self._image.directory),
            env=self.environment(name),
            capture_output=True,
            timeout=240,
            check=False,
        )
        return done.returncode == 0


@pytest.fixture
def containers(
    lab: Lab,
    tmp_path: Path,
    postgres: PostgresServer,
    broker: ValkeyServer,
    locks: ValkeyServer,
    cache_server: ValkeyServer,
) -> Iterator[Containers]:
    servers = {
        "DATABASE_URL": postgres.create("in_containers"),
        "BROKER_URL": broker.url,
        "LOCKS_URL": locks.url,
        "CACHE_URL": cache_server.url,
    }
    yield Containers(lab, read_image(), tmp_path, servers)
    postgres.drop("in_containers")


@pytest.mark.release
@pytest.mark.timeout(900)
def test_each_role_starts_is_healthy_and_stops(containers: Containers, lab: Lab) -> None:
    """As the files say, in an environment with nothing else, and without writing to the image."""
    migrate = containers.process("migrate").start()
    wait_until(lambda: not migrate.is_running, timeout=240)
    assert migrate.returncode == 0, migrate.output()
    ports = {name: lab.port() for name in ("api", "exporter", "flower")}
    roles = [name for name in OURS if name != "migrate"]
    running = {
        name: containers.process(name, *([f"--port={ports[name]}"] if name in ports else []))
        for name in roles
    }
    before = containers.files()
    try:
        for process in running.values():
            process.start()
        for name in roles:
            if "healthcheck" in SERVICES[name]:
                wait_until(
                    lambda name=name: containers.is_healthy(name, ports.get(name, 0)),  # type: ignore[misc]
                    timeout=240,
                    message=f"{name} is not healthy:\n{running[name].output()}",
                    every=2,  # a check may start Python
                )
        for process in running.values():
            assert process.is_running, process.output()
            os.kill(process.pid, signal.SIGTERM)
            wait_until(lambda process=process: not process.is_running)  # type: ignore[misc]
            assert process.returncode in {0, -signal.SIGTERM}, process.output()
    finally:
        for process in running.values():
            process.discard()
    assert containers.files() == before
