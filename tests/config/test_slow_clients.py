"""Clients that send slowly, read slowly or never hang up hold nobody else up."""

import socket

import httpx
import pytest

from tests.config.nginx import nginx
from tests.operations.api.client import read_all
from tests.operations.api.expect import count

pytestmark = pytest.mark.slow

#: Several times the number of threads.
SLOW = 30
POST = ("Idempotency-Key: k", "Content-Type: application/json")
LARGE = "/static/drf_spectacular_sidecar/swagger-ui-dist/swagger-ui-bundle.js"
HALF_SENT = {
    "nothing": lambda _: b"",
    "headers": lambda api: api.head()[:-2],
    "body": lambda api: api.head(*POST, "Content-Length: 1000") + b"{}",
    "chunk": lambda api: api.head(*POST, "Transfer-Encoding: chunked") + b"5\r\n{}",
}


@pytest.mark.parametrize("part", HALF_SENT)
def test_half_sent_requests_hold_nobody_up(api, connect, part):
    for _ in range(SLOW):
        connect().socket.sendall(HALF_SENT[part](api))
    assert [api.post().status_code for _ in range(3)] == [202] * 3
    assert count(api) == 3


def test_control_without_the_proxy_they_take_every_thread(api, connect, shared_stack):
    for _ in range(SLOW):
        connect(shared_stack.api_url).socket.sendall(HALF_SENT["body"](api))
    with pytest.raises(httpx.ReadTimeout):
        api.http.get(f"{shared_stack.api_url}/healthz", timeout=0.5)


def test_clients_that_neither_read_nor_hang_up_hold_nobody_up(api, connect):
    slow = [connect() for _ in range(SLOW)]
    for wire in slow:
        wire.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        wire.socket.sendall(api.head(path=LARGE, method="GET"))
    assert {wire.socket.recv(12) for wire in slow} == {b"HTTP/1.1 200"}
    assert api.post().status_code == 202
    assert len(api.get(LARGE).content) > 1_000_000


def test_a_stalled_request_is_cut_off_without_408(api, connect, lab, shared_stack, monkeypatch):
    """Browsers send a request again after 408."""
    monkeypatch.setenv("SEKALI_BODY_TIMEOUT", "0.5")
    with nginx(lab, shared_stack.api_url) as url:
        (written,) = lab.directory.glob(f"nginx-{httpx.URL(url).port}/sekali-api.conf")
        assert "client_body_timeout 500ms;" in written.read_text()
        stalled = []
        for part in HALF_SENT.values():
            stalled.append(connect(url).socket)
            stalled[-1].sendall(part(api))
        assert {read_all(connection) for connection in stalled} == {b""}
    assert count(api) == 0
