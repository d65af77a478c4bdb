"""A real nginx with the configuration in ``deploy/proxy``."""

import re
import socket
import ssl
import threading
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import httpx
import pytest

from deploy.local import TREE
from deploy.local.ports import HOST
from sekali import env
from tests.config.nginx import nginx as local_nginx
from tests.deploy.upstreams import Upstream, upstreams
from tests.lab.buyers import new_token
from tests.lab.certificates import certificate
from tests.lab.processes import Stack
from tests.lab.services import Lab
from tests.lab.waiting import wait_until

CONFIGURATION = (TREE / "deploy" / "proxy" / "nginx.conf").read_text()
pytestmark = pytest.mark.slow


class Proxy(NamedTuple):
    port: int
    client: httpx.Client
    servers: list[Upstream]

    def requests(self) -> list[tuple[str, dict[str, str], bytes]]:
        return [request for server in self.servers for request in server.requests]


@contextmanager
def nginx(lab: Lab, folder: Path, servers: Iterable[str]) -> Iterator[int]:
    """Run nginx in front of two servers (``host:port``); its port."""
    certificate(folder)

    def with_tls(directory, port):
        text = CONFIGURATION.replace("listen 443", f"listen {HOST}:{port}")
        text = re.sub(r"/etc/ssl/certs/\S+\.pem", f"{folder}/cert.pem", text)
        text = re.sub(r"/etc/ssl/private/\S+\.key", f"{folder}/key.pem", text)
        for number, server in enumerate(servers):
            text = text.replace(f"127.0.0.1:800{number}", server)
        (directory / "site.conf").write_text(text)

    with local_nginx(lab, "", with_tls) as url:
        yield httpx.URL(url).port


def new_client(port: int) -> httpx.Client:
    """A client of the proxy. Its certificate is our own."""
    return httpx.Client(base_url=f"https://{HOST}:{port}", verify=False, timeout=240)  # noqa: S501


@pytest.fixture
def proxy(lab: Lab, tmp_path: Path) -> Iterator[Proxy]:
    ports = [lab.port(), lab.port()]
    with (
        nginx(lab, tmp_path, [f"{HOST}:{port}" for port in ports]) as port,
        upstreams(*ports) as servers,
        new_client(port) as client,
    ):
        yield Proxy(port, client, servers)


def test_it_keeps_connections_and_passes_the_address_of_the_client(proxy: Proxy) -> None:
    forged = {"X-Forwarded-For": "203.0.113.9", "Host": "api.example.org"}
    for _ in range(20):
        assert proxy.client.get("/", headers=forged).status_code == 200
    assert sum(server.connections for server in proxy.servers) == 2
    _, headers, _ = proxy.requests()[0]
    # The API takes the last address, which is the one that the proxy has seen.
    assert headers["X-Forwarded-For"] == f"203.0.113.9, {HOST}"
    assert headers["X-Forwarded-Proto"] == "https"
    assert headers["Host"] == "api.example.org"
    (kept,) = re.findall(r"keepalive_timeout (\d+)s", CONFIGURATION)
    assert int(kept) < env.VARIABLES["SEKALI_KEEP_ALIVE"].default


def test_a_get_is_tried_on_the_other_server_and_a_post_is_not(proxy: Proxy) -> None:
    for server in proxy.servers:
        server.drops = True
    assert proxy.client.post("/", content=b"once").status_code == 503
    assert [method for method, *_ in proxy.requests()] == ["POST"]
    assert proxy.client.get("/").status_code == 503
    assert [method for method, *_ in proxy.requests()].count("GET") == 3
    assert all(server.requests for server in proxy.servers)


def test_a_slow_request_reaches_no_server_before_all_of_it_is_there(proxy: Proxy) -> None:
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    head = b"POST / HTTP/1.1\r\nHost: api.example.org\r\nContent-Length: 10\r\n\r\n"
    with (
        socket.create_connection((HOST, proxy.port), timeout=240) as plain,
        context.wrap_socket(plain) as slow,
    ):
        slow.sendall(head + b"12345")
        # Others are served meanwhile.
        assert proxy.client.get("/").status_code == 200
        time.sleep(0.2)
        assert [method for method, *_ in proxy.requests()] == ["GET"]
        slow.sendall(b"67890")
        assert slow.recv(100).startswith(b"HTTP/1.1 200")
    wait_until(lambda: len(proxy.requests()) == 2)
    assert ("POST", b"1234567890") in [(method, body) for method, _, body in proxy.requests()]


@pytest.mark.release
def test_a_rolling_deploy_needs_at_most_one_repeat(stack: Stack, tmp_path: Path) -> None:
    """Each API is replaced while clients send requests without a pause."""
    stack.env |= {"BEHIND_TLS": "1", "SEKALI_SHUTDOWN_GRACE": "50", "SEKALI_RATE_LIMIT": "1000000"}
    stack.start(apis=2, workers=0, dispatchers=0, sandbox=False)
    answers, over = Counter[str](), threading.Event()
    token = new_token()

    def send(client: httpx.Client, number: int) -> None:
        while not over.is_set():
            key = f"{number}-{sum(answers.values())}"
            headers = {"Authorization": f"Bearer {token}", "Idempotency-Key": key}
            answer = client.post("/api/v1/scripted", json={}, headers=headers)
            if answer.status_code == 503:
                # The kernel resets a connection that arrives just as its socket is closed.
                answer = client.post("/api/v1/scripted", json={}, headers=headers)
            answers[str(answer.status_code)] += 1

    servers = [url.removeprefix("http://") for url in stack.api_urls]
    with nginx(stack.lab, tmp_path, servers) as port, new_client(port) as client:
        threads = [threading.Thread(target=send, args=(client, number)) for number in range(6)]
        for thread in threads:
            thread.start()
        try:
            for api in stack.apis:
                api.restart()
                before = answers["202"]
                wait_until(lambda before=before: answers["202"] > before + 30, timeout=240)  # type: ignore[misc]
        finally:
            over.set()
            for thread in threads:
                thread.join()
    assert answers.keys() == {"202"}, answers


def test_the_proxy_of_the_containers_passes_on_what_the_tls_proxy_says(lab):
    api_port = lab.port()

    def as_in_compose(directory, port):
        text = (TREE / "deploy" / "container" / "proxy.conf").read_text()
        text = text.replace("listen 8000", f"listen {HOST}:{port}")
        (directory / "site.conf").write_text(text.replace("api:8000", f"{HOST}:{api_port}"))

    sent = {"X-Forwarded-For": "203.0.113.9", "X-Forwarded-Proto": "https", "Host": "example.org"}
    with upstreams(api_port) as (server,), local_nginx(lab, "", as_in_compose) as url:
        assert httpx.get(url, headers=sent, timeout=240).status_code == 200
    assert sent.items() <= server.requests[0][1].items()
