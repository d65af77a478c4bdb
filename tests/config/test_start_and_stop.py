"""``manage.py serve`` starts only if it can serve, and ends without losing a request."""

import os
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace

import pytest

from deploy.local import platform_commands
from operations.models import Operation
from tests.config.nginx import listens
from tests.config.wire import Wire
from tests.lab.processes import Stack
from tests.lab.services import DATABASE
from tests.lab.waiting import wait_until
from tests.operations.api.client import SCRIPTED, Client, new_client

pytestmark = pytest.mark.slow
LONG_LOCKS = {"DATABASE_LOCK_TIMEOUT": "28", "DATABASE_IDLE_IN_TRANSACTION_TIMEOUT": "29"}


@pytest.mark.in_ci("SECRET_KEY*")
@pytest.mark.parametrize(
    ("name", "value", "told"),
    [
        ("SECRET_KEY", "", "SECRET_KEY"),
        ("DATABASE_URL", "mysql://localhost/x", "DATABASE_URL"),
        ("BROKER_URL", "kafka://localhost", "operations.E010"),
        ("LOCKS_URL", "sentinel://one:26379/1;two:26379", "LOCKS_URL"),
        ("SEKALI_CLAIM_TTL", "1000", "operations.E007"),
    ],
)
def test_wrong_settings_are_told_before_it_listens(
    stack: Stack, name: str, value: str, told: str
) -> None:
    """As for workers and dispatchers."""
    refuses_to_start(stack, {name: value}, told)


def test_missing_migrations_are_told_before_it_listens(stack: Stack) -> None:
    with stack.lab.postgres.connect(f"{DATABASE}_one") as session:
        session.execute("DELETE FROM django_migrations WHERE app = 'purchases'")
    refuses_to_start(stack, {}, "not applied: run manage.py migrate")


def refuses_to_start(stack: Stack, env: dict[str, str], told: str) -> None:
    """Assert that it ends with an error, tells why in few lines, and never listens."""
    api = stack.add_api(env=env, processes=2, wait=False)
    listened = False
    while api.is_running:
        listened |= listens(stack.api_url)
        time.sleep(0.02)
    assert api.returncode == 1
    assert told in api.output()
    assert "Traceback" not in api.output()
    assert not listened


STOPPED_WHILE_STARTING = """
import os, signal, sys
from django.core.management import execute_from_command_line
from gunicorn.workers.base import Worker

def init_signals(worker, install=Worker.init_signals):
    os.kill(os.getpid(), signal.SIGTERM)
    install(worker)

Worker.init_signals = init_signals
execute_from_command_line(sys.argv)
"""


@pytest.mark.release
def test_a_process_that_is_still_starting_does_not_lose_sigterm(stack):
    env = {**stack.env, "DJANGO_SETTINGS_MODULE": "config.settings"}
    command = platform_commands.api(env, stack.lab.port(), processes=1)
    options = command.argv[command.argv.index("serve") :]
    argv = [sys.executable, "-c", STOPPED_WHILE_STARTING, *options]
    stack.apis.append(api := stack.process(replace(command, argv=argv)).start())
    wait_until(lambda: "Worker exiting" in api.output())


def test_a_used_port_is_told(stack: Stack) -> None:
    first = stack.add_api()
    second = stack.process(first.command, lambda _: False).start(wait=False)
    wait_until(lambda: not second.is_running, timeout=30)
    assert "Connection in use" in second.output()
    assert second.returncode == 1


@contextmanager
def blocked_request(stack):
    """Yield a connection whose request waits for a lock, and the function that releases it."""
    with (
        new_client(stack.api_url) as client,
        Wire(stack.api_url, timeout=60) as wire,
        stack.lab.postgres.connect(f"{DATABASE}_one") as session,
    ):
        session.autocommit = False
        session.execute("LOCK TABLE operations_idempotencyrecord")
        send(wire, client, "k")
        wait_until(lambda: session.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchone())
        yield wire, session.rollback


def test_a_running_request_is_finished_before_the_process_stops(stack):
    api = stack.add_api(env={"SEKALI_SHUTDOWN_GRACE": "60", **LONG_LOCKS})
    with blocked_request(stack) as (wire, release):
        os.kill(api.pid, signal.SIGTERM)
        wait_until(lambda: not listens(stack.api_url))
        release()
        assert wire.answer().status == 202
    wait_until(lambda: api.returncode == 0)


@pytest.mark.release
def test_a_stuck_request_does_not_keep_the_process(stack):
    api = stack.add_api(env={"SEKALI_SHUTDOWN_GRACE": "1", **LONG_LOCKS})
    with blocked_request(stack) as (wire, _):
        assert api.terminate() == 0
        assert wire.is_at_end()


@pytest.mark.release
def test_waiters_get_their_response_when_the_process_stops(stack):
    api = stack.add_api(env={"SEKALI_SHUTDOWN_GRACE": "50", "SEKALI_MAX_WAIT": "999"})
    with new_client(stack.api_url) as client, ThreadPoolExecutor() as pool:
        waiter = pool.submit(client.post, headers={"Prefer": "wait=999"})
        wait_until(Operation.objects.exists)
        assert api.terminate() == 0
        assert waiter.result().status_code == 202


@pytest.mark.release
def test_a_restart_loses_no_request(stack: Stack) -> None:
    """Clients that never pause, with kept connections and new ones."""
    stack.env |= {"SEKALI_SHUTDOWN_GRACE": "50", "SEKALI_RATE_LIMIT": "1000000"}
    api = stack.add_api(processes=2)
    has_ended = threading.Event()
    with new_client(stack.api_url) as client:
        callers = [Caller(stack.api_url, client, number) for number in range(6)]
        threads = [threading.Thread(target=caller.run, args=(has_ended,)) for caller in callers]
        for thread in threads:
            thread.start()
        try:
            for _ in range(2):
                wait_until(lambda: all(caller.advances() for caller in callers))
                api.restart()
            wait_until(lambda: all(caller.advances() for caller in callers))
        finally:
            has_ended.set()
            for thread in threads:
                thread.join()
        assert [caller.lost for caller in callers] == [0] * len(callers)
        accepted = sum(caller.accepted for caller in callers)
        assert Operation.objects.filter(owner_id=client.user).count() == accepted


class Caller:
    """Sends one request after the other; an odd one opens a connection for each."""

    def __init__(self, url: str, client: Client, number: int) -> None:
        self._url = url
        self._client = client
        self._number = number
        self._seen = 0
        self.accepted = 0
        #: Requests on a connection that had answered before, and that got no answer.
        self.lost = 0

    def advances(self) -> bool:
        """Whether requests were accepted since it last said so."""
        if self.accepted < self._seen + 5:
            return False
        self._seen = self.accepted
        return True

    def run(self, has_ended: threading.Event) -> None:
        while not has_ended.is_set():
            try:
                with Wire(self._url) as wire:
                    self._talk(wire, has_ended)
            except ConnectionError, EOFError:
                # Nobody listens at this moment, or it went away with what nobody had accepted.
                time.sleep(0.01)

    def _talk(self, wire: Wire, has_ended: threading.Event) -> None:
        is_last = False
        answers = 0
        while not is_last and not has_ended.is_set():
            try:
                send(wire, self._client, f"{self._number}-{self.accepted}")
                answer = wire.answer()
            except ConnectionError, EOFError:
                self.lost += answers > 0
                raise
            assert answer.status == 202
            answers += 1
            self.accepted += 1
            is_last = self._number % 2 == 1 or answer.headers.get("connection") == "close"


def send(wire: Wire, client: Client, key: str) -> None:
    """A request that is accepted."""
    wire.send(
        f"POST {SCRIPTED} HTTP/1.1",
        *("Host: localhost", f"Authorization: Bearer {client.token}", f"Idempotency-Key: {key}"),
        *("Content-Type: application/json", "Content-Length: 2"),
        body=b"{}",
    )
