"""Somebody changes the password of a server while the platform runs."""

import json
import math
import re
import secrets
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any
from urllib.parse import urlsplit

import pytest
from psycopg import sql

from operations.observability.repeated_lines import FIRST_PAUSE
from tests.lab.brokers import Platform
from tests.lab.process import Process
from tests.lab.processes import Stack
from tests.lab.rabbitmq import RabbitServer
from tests.lab.services import ROLE, PostgresServer, ValkeyServer
from tests.lab.waiting import wait_until
from tests.operations.api.client import Client, new_client

pytestmark = [pytest.mark.slow, pytest.mark.new_database]

#: Different lines about the outage that one process may write.
FEW = 4
#: The main process of a worker, and its children.
PROCESSES = 3
CONSUMER = "celery.worker.consumer.consumer"


@contextmanager
def changed_in_valkey(server: ValkeyServer) -> Iterator[None]:
    """Another password within the block. All connections end when it changes."""
    with server.client() as session:
        session.config_set("requirepass", secrets.token_hex(8))
        session.client_kill_filter(_type="normal", skipme=True)
        try:
            yield
        finally:
            session.config_set("requirepass", urlsplit(server.url).password or "")


@contextmanager
def changed_in_postgresql(server: PostgresServer) -> Iterator[None]:
    """The same for the role of the platform."""
    change = sql.SQL("ALTER ROLE {} PASSWORD {}")
    with server.connect() as session:
        session.execute(change.format(sql.Identifier(ROLE), sql.Literal(secrets.token_hex(8))))
        session.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = %s", [ROLE]
        )
        try:
            yield
        finally:
            password = urlsplit(server.url).password
            session.execute(change.format(sql.Identifier(ROLE), sql.Literal(password)))


@contextmanager
def changed_in_rabbitmq(server: RabbitServer) -> Iterator[None]:
    user = urlsplit(server.url).username or ""

    def change(password: str) -> None:
        arguments = f'<<"{user}">>, <<"{password}">>, <<"{user}">>'
        server.evaluate(f"ok = rabbit_auth_backend_internal:change_password({arguments}).")

    change(secrets.token_hex(8))
    try:
        server.close_connections()
        yield
    finally:
        change(urlsplit(server.url).password or "")


def complaints(process: Process, start: int) -> list[dict[str, Any]]:
    """What a process has logged as a warning or worse after its first ``start`` lines.

    A slow worker makes messages count as lost, with or without an outage. Celery's consumer
    logs each try to reconnect, with pauses of its own.
    """
    lines = [line for line in process.log_lines()[start:] if line["logger"] != CONSUMER]
    return [line for line in lines if line["level"] != "info" and line["event"] != "messages_lost"]


def is_done(client: Client, key: str) -> Callable[[], bool]:
    def ask() -> bool:
        answer = client.post(key=key)
        return answer.status_code < 300 and answer.json()["state"] == "done"

    return ask


def goes_on(stack: Stack, url: str, change: AbstractContextManager[None]) -> None:
    """Few lines name the server, ever more seldom. Afterwards the same processes work again."""
    address = urlsplit(url)
    stack.start(sandbox=False)
    running = [*stack.apis, *stack.workers, *stack.dispatchers]
    ids = [process.pid for process in running]
    with new_client(stack.api_url) as client:
        wait_until(is_done(client, "before"), every=0.2)
        starts = [len(process.log_lines()) for process in running]

        def logged() -> list[list[dict[str, Any]]]:
            client.post()
            return [complaints(*each) for each in zip(running, starts, strict=True)]

        began = time.monotonic()
        with change:
            wait_until(lambda: "repeated" in json.dumps(logged()), every=0.5)
            found = logged()
            # Each pause is twice as long as the one before.
            pauses = int(math.log2(1 + (time.monotonic() - began) / FIRST_PAUSE))
            said = "".join(each.output() for each in running) + client.get("/readyz").text
        wait_until(is_done(client, "after"), every=0.2)
    told = [line for lines in found for line in lines if str(address.port) in json.dumps(line)]
    assert any(re.search("password|refused", line["reason"]) for line in told), found
    for lines in found:
        times = Counter((line["logger"], line["event"], line.get("reason")) for line in lines)
        assert len(times) <= FEW, found
        # Each process of a worker keeps its own pauses.
        assert all(count <= PROCESSES * (1 + pauses) for count in times.values()), found
    assert str(address.password) not in said
    assert not [line for line in said.splitlines() if "Traceback" in line and CONSUMER not in line]
    assert [process.pid for process in running] == ids
    assert all(process.is_running for process in running)


def test_of_postgresql(stack: Stack) -> None:
    goes_on(stack, stack.lab.postgres.url, changed_in_postgresql(stack.lab.postgres))


@pytest.mark.release
@pytest.mark.parametrize("name", ["broker", "locks", "cache"])
def test_of_valkey(stack: Stack, name: str) -> None:
    server = getattr(stack.lab, name)
    goes_on(stack, server.url, changed_in_valkey(server))


@pytest.mark.release
@pytest.mark.parametrize("platform", ["rabbitmq"], indirect=True)
def test_of_rabbitmq(platform: Platform) -> None:
    assert isinstance(platform.server, RabbitServer)
    goes_on(platform.stack, platform.server.url, changed_in_rabbitmq(platform.server))
