"""Network failures during a call. Both clients report the service as unavailable.

The faulty servers never give up, so a test ends only if the client does.
"""

import shlex
import socket
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from pathlib import Path

import httpx
import pytest
from pytest_django import Settings

from inventory import supplier
from operations.dependencies import Dependency
from operations.dependencies.deadline import within
from operations.dependencies.http_client import BoundedClient
from purchases import gateway
from tests.lab.services import ValkeyServer
from tests.operations.dependencies import silent_name_server
from tests.operations.dependencies.faulty_server import FAULTS, Wire, drip
from tests.purchases import payments
from tests.sandbox.canned import Canned, canned_server

pytestmark = pytest.mark.slow


@pytest.fixture(params=list(FAULTS.values()), ids=list(FAULTS))
def faulty(request: pytest.FixtureRequest) -> Iterator[str]:
    """The URL of a server with this fault."""
    treat, scheme = request.param
    wire = Wire(treat)
    try:
        yield f"{scheme}://{wire.address}"
    finally:
        wire.close()


def ask_gateway(url: str, settings: Settings, timeout=0.5) -> Exception:
    settings.STRIPE_API_KEY = "sk_test_sandbox"
    settings.STRIPE_API_BASE = url
    settings.STRIPE_TIMEOUT = timeout
    with pytest.raises(gateway.GatewayUnavailable) as error:
        payments.charge("k", "o", 100, "eur", "pm_card_visa")
    return error.value


def ask_supplier(url: str, settings: Settings, timeout=0.5) -> Exception:
    settings.SUPPLIER_URL = url
    settings.SUPPLIER_TIMEOUT = timeout
    with pytest.raises((supplier.SupplierUnavailable, supplier.SupplierUnusable)) as error:
        supplier.fetch("1")
    return error.value


both = pytest.mark.parametrize("ask", [ask_gateway, ask_supplier])


@pytest.mark.req("B5")
@both
def test_a_fault_below_http_makes_the_service_unavailable_in_time(
    ask, faulty: str, settings: Settings
) -> None:
    ask(faulty, settings)


@both
@pytest.mark.parametrize(
    ("scheme", "start"),
    [
        ("http", b"HTTP/1.1 200 OK\r\nContent-Length: 100000\r\n\r\n"),
        ("http", b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n10000\r\n"),
        ("http", b"HTTP/1.1 200 OK\r\nX-Never: "),
        ("http", b""),
        ("https", b"\x16\x03\x03\x3f\xff\x02\x00\x3f\xfb\x03\x03"),
    ],
    ids=["body", "chunk", "header", "status", "handshake"],
)
def test_a_response_that_arrives_byte_by_byte_is_given_up_in_time(
    ask, settings: Settings, scheme: str, start: bytes
) -> None:
    """No single read is slow, but the time-out is for the whole call."""
    wire = Wire(drip(start))
    try:
        ask(f"{scheme}://{wire.address}", settings)
    finally:
        wire.close()


def test_an_upload_that_is_read_slowly_is_given_up_in_time() -> None:
    """No single write waits for long, and the server would take the whole body in the end."""
    size, received = 64 * 2**20, []

    def sip(connection: socket.socket, over: threading.Event) -> None:
        while not over.wait(0.02) and (part := connection.recv(2**18)):
            received.append(len(part))

    wire = Wire(sip)
    client = BoundedClient(timeout=None)
    try:
        with pytest.raises(httpx.TimeoutException), within(0.5):
            client.of_this_process().post(f"http://{wire.address}", content=bytes(size))
        assert sum(received) < size / 2
    finally:
        wire.close()


def test_a_call_with_many_requests_ends_with_the_total_time_out(locks: ValkeyServer) -> None:
    """Though the client has no time-out, and each request is quick."""
    patient = BoundedClient(timeout=None)
    dependency = Dependency("test-many-requests", connect_timeout=0.2, total_timeout=0.8)
    with canned_server(Canned(200, b"{}")) as server:
        with pytest.raises(httpx.TimeoutException), dependency.call():
            while True:
                patient.of_this_process().get(server.url)
        assert patient.of_this_process().get(server.url).status_code == 200


def test_every_address_of_a_host_name_is_tried() -> None:
    """If localhost has two addresses, nothing listens at the first one."""
    client = BoundedClient(timeout=None)
    with canned_server(Canned(200, b"{}")) as server, within(60):
        url = server.url.replace("127.0.0.1", "localhost")
        assert client.of_this_process().get(url).status_code == 200


def test_a_proxy_from_the_environment_is_used_within_the_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Then the proxy looks the name up."""
    wire = Wire(drip(b""))
    monkeypatch.setenv("HTTP_PROXY", f"http://{wire.address}")
    monkeypatch.setenv("NO_PROXY", "")
    client = BoundedClient(timeout=None)
    try:
        with pytest.raises(httpx.TimeoutException), within(0.5):
            client.of_this_process().get("http://no-such-host.invalid/")
    finally:
        wire.close()


@both
def test_an_endless_response_is_given_up(ask, settings: Settings) -> None:
    """Before it fills the memory."""

    def flood(connection: socket.socket, over: threading.Event) -> None:
        connection.recv(4096)
        connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 10000000000\r\n\r\n")
        while not over.is_set():
            connection.sendall(b" " * 1_000_000)

    wire = Wire(flood)
    try:
        assert "more than" in str(ask(f"http://{wire.address}", settings, 30))
    finally:
        wire.close()


@both
def test_an_untrusted_certificate_makes_the_service_unavailable(
    ask, settings: Settings, tmp_path: Path
) -> None:
    """It may be another server, and only for now. So the call is tried again later."""
    key, certificate = tmp_path / "key", tmp_path / "certificate"
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes "
        f"-subj /CN=127.0.0.1 -addext subjectAltName=IP:127.0.0.1 -keyout {key} -out {certificate}"
    )
    subprocess.run(shlex.split(command), check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)

    def speak(connection: socket.socket, _over: threading.Event) -> None:
        with context.wrap_socket(connection, server_side=True) as secured:
            secured.recv(4096)
            answered.set()

    answered = threading.Event()
    wire = Wire(speak)
    try:
        assert "CERTIFICATE_VERIFY_FAILED" in str(ask(f"https://{wire.address}", settings, 30))
    finally:
        wire.close()
    assert not answered.is_set(), "the untrusted server got the request"


@pytest.mark.parametrize("who", ["supplier", "gateway", "system"])
def test_a_name_server_without_answer_is_given_up_in_time(who: str) -> None:
    """The system itself would wait for minutes."""
    asked = subprocess.run(
        [sys.executable, "-m", silent_name_server.__name__, who, "5" if who == "system" else "60"],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    if asked.returncode == silent_name_server.NOT_POSSIBLE:
        pytest.skip(f"no private name server here: {asked.stdout}")
    assert asked.returncode == 0, asked.stderr
    took, was_asked, *raised = asked.stdout.split()
    assert was_asked == "True"
    if who == "system":
        assert took == "longer"
    else:
        assert raised == [f"{who.capitalize()}Unavailable"]


@both
def test_an_unknown_host_name_makes_the_service_unavailable(ask, settings, monkeypatch):
    def unknown(*_, **__):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    monkeypatch.setenv("no_proxy", "*")
    assert "Unavailable" in type(ask("http://no-such-host.invalid", settings)).__name__


def retry_after(ask, settings: Settings, value: str) -> float:
    """The wait that the client reports for a 429 with this header."""
    with canned_server(Canned(429, b"slow down", headers={"Retry-After": value})) as server:
        error = ask(server.url, settings, 30)
    assert isinstance(error, supplier.SupplierUnavailable | gateway.GatewayUnavailable)
    return error.retry_after


@both
def test_both_clients_report_retry_after(ask, settings: Settings) -> None:
    """In seconds or as a date, at most an hour."""
    assert retry_after(ask, settings, "7") == 7
    date = format_datetime(datetime.now(UTC) + timedelta(seconds=100), usegmt=True)
    assert 40 < retry_after(ask, settings, date) <= 100
    assert retry_after(ask, settings, "99999999999") == 3600
    assert retry_after(ask, settings, "Sun, 06 Nov 2094 08:49:37 GMT") == 3600
    assert retry_after(ask, settings, "-1") == 0
