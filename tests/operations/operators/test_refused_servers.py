"""Servers that refuse the platform are named, without their passwords."""

import re
import socket

import pytest
from django.db import connection
from pytest_django import Settings

from operations.operators.diagnostics.checks.refused_servers import refusals
from tests.lab.closed_port import CLOSED_PORT
from tests.lab.process import Process
from tests.lab.processes import Stack
from tests.lab.services import PostgresServer, ValkeyServer
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow


def with_password(url: str, password: str) -> str:
    return re.sub(r":[^:@/]*@", f":{password}@", url)


@pytest.mark.usefixtures("without_shop_tasks")  # whose application has the right password
def test_each_server_that_refuses_is_named_with_the_reason(
    database: str,
    postgres: PostgresServer,
    broker: ValkeyServer,
    locks: ValkeyServer,
    cache_server: ValkeyServer,
    settings: Settings,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def look_up(host, *args, find=socket.getaddrinfo, **options):
        if host == "no-such-host.invalid":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return find(host, *args, **options)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    assert list(refusals()) == []
    settings.SEKALI_BROKER_URL = with_password(broker.url, "hunter2")
    settings.SEKALI_LOCKS_URL = f"redis://:hunter2@127.0.0.1:{CLOSED_PORT}/0"
    settings.SEKALI_CACHE_URL = "redis://nobody:hunter2@no-such-host.invalid/0"
    connection.close()
    monkeypatch.setitem(connection.settings_dict, "PASSWORD", "hunter2")
    found = {refusal.setting: str(refusal) for refusal in refusals()}
    assert list(found) == ["DATABASE_URL", "BROKER_URL", "LOCKS_URL", "CACHE_URL"]
    assert "password authentication failed" in found["DATABASE_URL"]
    assert "invalid username-password pair" in found["BROKER_URL"]
    assert f"redis://:[hidden]@127.0.0.1:{CLOSED_PORT}/0 is refused: " in found["LOCKS_URL"]
    assert "no-such-host.invalid" in found["CACHE_URL"]
    for line in found.values():
        assert "hunter2" not in line
        assert "\n" not in line


@pytest.mark.release
def test_each_process_names_them_when_it_starts(stack: Stack) -> None:
    """It goes on running, and tries again."""
    names = {"DATABASE_URL", "BROKER_URL", "LOCKS_URL", "CACHE_URL"}
    wrong = {name: with_password(stack.env[name], "hunter2") for name in names}
    started = [
        stack.add_api(env=wrong, wait=False),
        stack.add_worker(env=wrong, wait=False),
        stack.add_dispatcher(env=wrong, wait=False),
    ]

    def named(process: Process) -> set[object]:
        # The consumer of a worker has its own words for the broker.
        broker = {"BROKER_URL"} if "Cannot connect to redis" in process.output() else set()
        return broker | {line["setting"] for line in process.events("server_refuses")}

    for process in started:
        wait_until(lambda process=process: named(process) == names, 40)  # type: ignore[misc]
        assert len(process.events("server_refuses")) <= len(names)
        assert process.is_running
        assert "hunter2" not in process.output()
        assert "Traceback" not in process.output()
