"""What a client sees while the database or the broker is down."""

import secrets
import socket
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from django.db import connection as django_connection

from operations.models import IdempotencyRecord, Operation
from tests.lab.crash import Crash
from tests.lab.processes import Stack
from tests.lab.scripted.models import Effect
from tests.lab.services import DATABASE
from tests.lab.waiting import PATIENCE, wait_until
from tests.operations.api.client import Client, new_client
from tests.operations.api.expect import problem

pytestmark = pytest.mark.slow


@pytest.fixture
def client(stack: Stack) -> Iterator[Client]:
    stack.start(workers=0, dispatchers=0, sandbox=False)
    with new_client(stack.api_url) as client:
        client.post(key="first")
        yield client


def many(client: Client, count: int, threads: int = 8) -> set[int]:
    """Send ``count`` new requests; return their statuses."""

    def one(_: int) -> int:
        return client.post(key=secrets.token_hex(8)).status_code

    with ThreadPoolExecutor(threads) as pool:
        return set(pool.map(one, range(count)))


@pytest.mark.release
def test_no_request_fails_after_a_restart_of_the_database(client: Client, stack: Stack) -> None:
    """Although every kept connection is dead."""
    assert many(client, 40) == {202}
    stack.lab.postgres.restart()
    assert many(client, 40) == {202}
    with stack.lab.postgres.connect(f"{DATABASE}_one") as session:
        session.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
            "WHERE application_name = 'sekali-api' AND datname = current_database()"
        )
    assert client.get("/api/v1/operations").status_code == 200
    assert many(client, 40) == {202}


def test_requests_get_503_while_the_database_is_down(client: Client, stack: Stack) -> None:
    """With Retry-After. The same requests are accepted afterwards, once each."""
    keys = [secrets.token_hex(8) for _ in range(20)]
    stack.lab.postgres.kill()
    for key in keys:
        answer = client.post(key=key)
        problem(answer, 503, "unavailable")
        assert int(answer.headers["Retry-After"]) >= 1
    for path in ("/api/v1/operations", f"/api/v1/operations/{uuid.uuid4()}"):
        problem(client.get(path), 503, "unavailable")
    assert client.get("/healthz").status_code == 200
    not_ready = problem(client.get("/readyz"), 503, "unavailable")
    assert (not_ready["database"], not_ready["broker"]) == ("does not answer", "ok")
    stack.lab.postgres.start()
    django_connection.close()
    wait_until(lambda: client.get("/readyz").status_code == 200)
    for key in keys:
        assert client.post(key=key).status_code == 202
        assert "Idempotent-Replayed" in client.post(key=key).headers
    assert Operation.objects.count() == IdempotencyRecord.objects.count() == len(keys) + 1


@pytest.mark.req("A2")
def test_a_request_during_a_crash_of_the_database_is_stored_once_or_not_at_all(
    client: Client, stack: Stack
) -> None:
    """Whatever the answer was, repeating the request leads to one operation."""
    stop = threading.Event()
    sent: list[tuple[str, int]] = []

    def send() -> None:
        while not stop.is_set():
            key = secrets.token_hex(8)
            sent.append((key, client.post(key=key).status_code))

    def more_sent() -> None:
        enough = len(sent) + 20
        wait_until(lambda: len(sent) > enough)

    threads = [threading.Thread(target=send) for _ in range(4)]
    for thread in threads:
        thread.start()
    try:
        for _ in range(2):
            more_sent()
            stack.lab.postgres.kill()
            stack.lab.postgres.start()
        more_sent()
    finally:
        stop.set()
        django_connection.close()
        for thread in threads:
            thread.join(PATIENCE)
    assert {status for _, status in sent} <= {202, 503}
    accepted = {key for key, status in sent if status == 202}
    for key, _ in sent:
        assert client.post(key=key).status_code == 202
    assert accepted <= set(IdempotencyRecord.objects.values_list("key", flat=True))
    assert Operation.objects.count() == IdempotencyRecord.objects.count() == len(sent) + 1


@pytest.mark.in_ci("frozen")
@pytest.mark.req("A1")
@pytest.mark.parametrize("state", ["down", "frozen"])
@pytest.mark.production_timeouts
def test_requests_are_accepted_while_the_broker_is_down(
    client: Client, stack: Stack, state: str
) -> None:
    """Within a bounded time. The dispatcher sends the messages later."""
    many(client, 16)
    server = stack.lab.broker
    if state == "down":
        server.kill()
    else:
        server.stop()
    answers = many(client, 200)
    assert answers == {202}
    not_ready = problem(client.get("/readyz"), 503, "unavailable")
    assert (not_ready["database"], not_ready["broker"] == "ok") == ("ok", False)
    assert client.get("/healthz").status_code == 200
    # Publishing is paused, so most requests do not try it.
    assert 0 < len(stack.apis[0].events("publishing_paused")) < 100
    server.recover()
    wait_until(lambda: client.get("/readyz").status_code == 200)
    stack.start(apis=1, workers=1, dispatchers=1, sandbox=False)
    total = Operation.objects.count()
    wait_until(lambda: Operation.objects.filter(state="done").count() == total, timeout=60)
    assert Effect.objects.count() == total


@pytest.mark.release
@pytest.mark.production_timeouts
def test_a_broker_that_accepts_connections_and_never_answers_costs_a_bounded_time(
    stack: Stack,
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as hole:
        stack.env["BROKER_URL"] = f"redis://127.0.0.1:{hole.getsockname()[1]}/0"
        stack.start(workers=0, dispatchers=0, sandbox=False)
        with new_client(stack.api_url) as client:
            answers = many(client, 100)
    assert answers == {202}
    # After a time-out, requests leave publishing to the dispatcher.
    assert 0 < len(stack.apis[0].events("publishing_paused")) < 50


@pytest.mark.in_ci("accept.stored")
@pytest.mark.req("A7")
@pytest.mark.parametrize("point", ["accept.stored", "accept.published"])
def test_an_api_process_killed_after_the_commit_loses_nothing(stack: Stack, point: str) -> None:
    """The repeated request gets the same operation, and the effect happens once."""
    crash = Crash(stack)
    stack.start(apis=1, workers=1, dispatchers=1, sandbox=False)
    with new_client(stack.api_url) as client:
        crash.arm(point)
        with pytest.raises(httpx.RemoteProtocolError):
            client.post(body={"label": "x"}, key="k")
        crash.wait(point)
        # Gunicorn replaces the process.
        again = client.post(body={"label": "x"}, key="k")
        assert again.status_code in (200, 202)
        assert again.headers["Idempotent-Replayed"] == "true"
        location = again.headers["Location"]
        wait_until(lambda: client.get(location).json()["state"] == "done", timeout=20)
    assert Operation.objects.count() == Effect.objects.count() == 1


def test_a_client_that_disconnects_does_not_stop_its_request(client: Client, stack: Stack) -> None:
    """The operation is stored, and the repeated request finds it."""
    head = client.head("Idempotency-Key: k", "Content-Type: application/json", "Content-Length: 2")
    with stack.lab.postgres.connect(f"{DATABASE}_one") as session:
        session.autocommit = False
        session.execute("LOCK TABLE operations_idempotencyrecord IN ACCESS EXCLUSIVE MODE")
        with client.connect() as connection:
            connection.sendall(head + b"{}")
            with stack.lab.postgres.connect(f"{DATABASE}_one") as other:
                waiting = "SELECT 1 FROM pg_locks WHERE NOT granted"
                wait_until(lambda: other.execute(waiting).fetchone(), timeout=5)
        session.rollback()
    wait_until(lambda: IdempotencyRecord.objects.filter(key="k").exists(), timeout=5)
    assert "Idempotent-Replayed" in client.post(key="k").headers


def test_a_bug_is_answered_without_details_and_logged(client: Client, stack: Stack) -> None:
    """The answer and the log line have the same request id."""
    with stack.lab.postgres.connect(f"{DATABASE}_one") as session:
        session.execute("ALTER TABLE operations_operation RENAME COLUMN losses TO lost")
    answer = client.post(headers={"X-Request-ID": "bug-1"})
    body = problem(answer, 500, "internal_error")
    assert body["request_id"] == "bug-1"
    assert "losses" not in answer.text
    lines = [line for line in stack.apis[0].output().splitlines() if "bug-1" in line]
    assert any("losses" in line and "Traceback" in line for line in lines)
