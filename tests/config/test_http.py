"""HTTP as clients really speak it, through nginx to gunicorn."""

import json
import re
import socket

import httpx
import pytest

from deploy.local.ports import HOST
from tests.config.nginx import nginx
from tests.config.wire import Answer, Wire
from tests.lab.waiting import PATIENCE, wait_until
from tests.operations.api.client import SCRIPTED, Client
from tests.operations.api.expect import count, problem, status_and_type

pytestmark = pytest.mark.slow

EMPTY = b"Content-Length: 0\r\nConnection: close\r\n\r\n"
HEALTH = ("GET /healthz HTTP/1.1", "Host: localhost")
NOWHERE = ("GET /nix HTTP/1.1", "Host: localhost")


def post(api: Client, *lines: str) -> tuple[str, ...]:
    """The head of a POST that is accepted if it has a key and a body."""
    return (
        f"POST {SCRIPTED} HTTP/1.1",
        "Host: localhost",
        f"Authorization: Bearer {api.token}",
        "Content-Type: application/json",
        *lines,
    )


def problem_of(answer: Answer) -> str:
    """The type of the problem that the answer holds."""
    assert answer.headers["content-type"] == "application/problem+json"
    found = json.loads(answer.body)
    assert found["status"] == answer.status
    return str(found["type"]).removeprefix("urn:sekali:problem:")


# --- trailers ---------------------------------------------------------------------------


def test_trailers_never_become_headers(api: Client, wire: Wire) -> None:
    """Neither a key nor a token comes in by them, and the next request is read."""
    chunked = "Transfer-Encoding: chunked"
    keyless = post(api, chunked)
    wire.send(*keyless, body=b"2\r\n{}\r\n0\r\nIdempotency-Key: k\r\n\r\n")
    assert problem_of(wire.answer()) == "idempotency_key_missing"
    anonymous = [line for line in keyless if not line.startswith("Authorization")]
    token = f"Authorization: Bearer {api.token}".encode()
    wire.send(*anonymous, "Idempotency-Key: k", body=b"2\r\n{}\r\n0\r\n" + token + b"\r\n\r\n")
    assert wire.answer().status == 401
    wire.send(*post(api, "Idempotency-Key: k", chunked), body=b"2\r\n{}\r\n0\r\nX: y\r\n\r\n")
    assert wire.answer().status == 202
    wire.send(*NOWHERE)
    assert wire.answer().status == 404


# --- heads ------------------------------------------------------------------------------


def test_the_number_of_headers_is_bounded(wire: Wire) -> None:
    page = ("GET /api/docs HTTP/1.1", "Host: localhost")
    wire.send(*page, *(f"X-{n}: v" for n in range(99)))
    assert wire.answer().status == 200
    wire.send(*page, *(f"X-{n}: v" for n in range(100)))
    answer = wire.answer()
    assert (answer.status, problem_of(answer)) == (431, "headers_too_large")


@pytest.mark.parametrize(
    ("target", "status"),
    [
        ("http://localhost", 302),
        ("http://localhost?a=/b", 302),
        ("http://localhost/nix?a=b", 404),
        ("http://localhost:8000/healthz", 200),
        ("https://localhost/api/docs", 200),
        ("http://elsewhere.example/api/docs", 400),
        ("/api%2Fdocs", 200),
        ("/api/v1/operations/%00", 404),
        ("/api/v1/operations/%zz", 404),
        ("//localhost/api/docs", 404),
    ],
)
def test_every_form_of_a_target_is_understood(wire: Wire, target: str, status: int) -> None:
    """The host of a target goes before the header."""
    wire.send(f"GET {target} HTTP/1.1", "Host: localhost")
    assert wire.answer().status == status


@pytest.mark.parametrize("in_url", [0, 8_000])
def test_the_url_and_the_headers_share_32_kib(wire, in_url):
    room = 32 * 1024 - len("/healthz?" + "Hostlocalhost" + "X") - in_url
    for excess, status in ((0, 200), (1, 431)):
        header = f"X: {'v' * (room + excess)}"
        wire.send(f"GET /healthz?{'q' * in_url} HTTP/1.1", "Host: localhost", header)
        answer = wire.answer()
        assert answer.status == status
    assert problem_of(answer) == "headers_too_large"
    assert answer.headers["access-control-allow-origin"] == "*"


def test_the_url_has_a_limit_of_its_own(wire):
    wire.send(f"GET /healthz?{'q' * 8_190} HTTP/1.1", "Host: localhost")
    assert problem_of(wire.answer()) == "headers_too_large"


def test_a_redirect_can_repeat_a_long_url(wire):
    wire.send(f"GET /admin/?{'q' * 8_000} HTTP/1.1", "Host: localhost")
    assert wire.answer().headers["location"].endswith("q" * 8_000)


@pytest.mark.parametrize(("sent", "is_kept"), [("mine", True), ('a"b', False)])
def test_the_proxys_own_problems_have_a_request_id(wire, sent, is_kept):
    wire.send("GET /.problem/503 HTTP/1.1", "Host: localhost", f"X-Request-ID: {sent}")
    answer = wire.answer()
    assert problem_of(answer) == "not_found"
    assert json.loads(answer.body)["request_id"] == answer.headers["x-request-id"]
    assert (answer.headers["x-request-id"] == sent) == is_kept


def test_there_must_be_one_host(connect) -> None:
    """Two readers could choose different ones."""
    for lines in ((), ("Host: localhost", "Host: localhost")):
        wire = connect()
        wire.send("GET /api/docs HTTP/1.1", *lines)
        answer = wire.answer()
        assert (answer.status, problem_of(answer)) == (400, "malformed_request")
    wire = connect()
    wire.send("GET /nix HTTP/1.0", "Connection: keep-alive")
    answer = wire.answer()
    assert (answer.status, answer.headers["connection"]) == (404, "keep-alive")
    wire.send("GET /nix HTTP/1.0")
    assert wire.answer().headers["connection"] == "close"
    assert wire.is_at_end()


@pytest.mark.parametrize(
    "lines",
    [
        ("Content-Length: 5", "Transfer-Encoding: chunked"),
        ("Transfer-Encoding: chunked", "Content-Length: 5"),
        ("Content-Length: 5", "Content-Length: 5"),
        ("Content-Length: 5", "Content-Length: 6"),
        ("Content-Length: 5, 5",),
        ("Content-Length: +5",),
        ("Content-Length: 0x5",),
        ("Content-Length: 5 5",),
        ("Content-Length:",),
        ("Content-Length : 5",),
        ("Content-Length: 99999999999999999999999",),
        ("Transfer-Encoding: xchunked",),
        ("Transfer-Encoding: chunked, identity",),
        ("Transfer-Encoding: , chunked",),
        ("Transfer-Encoding: chunked", "Transfer-Encoding: identity"),
        ("Transfer-Encoding : chunked",),
        ("Transfer-Encoding:\x0bchunked",),
        ("X: y\n\rTransfer-Encoding: chunked",),
        ("X: y", " Transfer-Encoding: chunked"),
    ],
)
def test_what_two_readers_would_cut_differently_is_refused(
    wire: Wire, lines: tuple[str, ...]
) -> None:
    """No request is smuggled in behind another one."""
    wire.send("POST /nix HTTP/1.1", "Host: localhost", *lines, body=b"0\r\n\r\n")
    wire.socket.sendall(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
    answer = wire.answer()
    assert (answer.status, problem_of(answer)) == (400, "malformed_request")
    assert answer.headers["connection"] == "close"
    assert wire.is_at_end()


@pytest.mark.parametrize("body", [b"0x5\r\n", b"-5\r\n", b"f" * 17 + b"\r\n"])
def test_chunk_sizes_are_read_strictly(wire: Wire, body: bytes) -> None:
    wire.send("POST /nix HTTP/1.1", "Host: localhost", "Transfer-Encoding: chunked", body=body)
    assert problem_of(wire.answer()) == "malformed_request"
    assert wire.is_at_end()


def test_lenient_framing_is_rewritten_before_gunicorn_reads_it(api, wire):
    """nginx accepts a bare line feed, and a blank after a chunk's size."""
    head = post(api, "Idempotency-Key: k\nTransfer-Encoding: chunked")
    wire.send(*head, body=b"2 \r\n{}\r\n0\r\n\r\n")
    wire.send(*NOWHERE)
    assert [wire.answer().status, wire.answer().status] == [202, 404]


def test_chunks_need_http_1_1(wire: Wire) -> None:
    """An older proxy in front would not see where the body ends."""
    wire.send(f"POST {SCRIPTED} HTTP/1.0", "Transfer-Encoding: chunked", body=b"0\r\n\r\n")
    answer = wire.answer()
    assert (answer.status, problem_of(answer)) == (400, "malformed_request")


@pytest.mark.parametrize(
    ("lines", "status", "name"),
    [
        ([f"X-{n}: v" for n in range(100)], 431, "headers_too_large"),
        (["Content-Length: 99999999"], 413, "body_too_large"),
        (["Content-Encoding: gzip"], 415, "unsupported_media_type"),
        (["Transfer-Encoding: gzip, chunked"], 415, "unsupported_media_type"),
        (["Host: localhost"], 400, "malformed_request"),
    ],
)
def test_limits_apply_before_authentication(
    wire: Wire, lines: list[str], status: int, name: str
) -> None:
    wire.send(f"POST {SCRIPTED} HTTP/1.1", "Host: localhost", *lines)
    answer = wire.answer()
    assert (answer.status, problem_of(answer)) == (status, name)


def test_blanks_around_a_header_do_not_belong_to_it(wire: Wire) -> None:
    wire.send(*NOWHERE, "X-Request-ID: \t mine \t ")
    assert wire.answer().headers["x-request-id"] == "mine"


# --- bodies and connections ---------------------------------------------------------------


def test_an_empty_body_needs_no_length(api: Client, wire: Wire) -> None:
    """And nobody waits for more."""
    for lines in (("Content-Length: 0",), ()):
        wire.send(*post(api, "Idempotency-Key: k", *lines))
        assert wire.answer().status == 202


def test_a_client_that_asks_is_told_to_send_its_body(api: Client, wire: Wire) -> None:
    """Not before the answer to its earlier request."""
    asking = post(api, "Idempotency-Key: k", "Content-Length: 2", "Expect: 100-continue")
    head = "\r\n".join([*asking, "", ""])
    wire.send(*NOWHERE, body=head.encode())
    assert wire.answer().status == 404
    assert wire.answer().status == 100
    wire.socket.sendall(b"{}")
    assert wire.answer().status == 202
    wire.send(*asking, body=b"{}")
    assert [wire.answer().status, wire.answer().status] == [100, 202]


def test_pipelined_requests_are_answered_in_order(api: Client, wire: Wire) -> None:
    """Also more of them than are read at once, quick and slow ones, with a body and without."""
    rounds = 20
    one = "\r\n".join([*post(api, "Idempotency-Key: k", "Content-Length: 2"), "", "{}"])
    three = one + "".join("\r\n".join([*lines, "", ""]) for lines in (HEALTH, NOWHERE))
    wire.socket.sendall(three.encode() * rounds)
    statuses = [wire.answer().status for _ in range(3 * rounds)]
    assert statuses == [202, 200, 404] * rounds


def test_a_client_that_has_finished_sending_gets_its_answers(api: Client, wire: Wire) -> None:
    """All of them; then the connection is closed."""
    wire.send(*post(api, "Idempotency-Key: k", "Content-Length: 2"), body=b"{}")
    wire.send(*NOWHERE)
    wire.socket.shutdown(1)
    assert [wire.answer().status, wire.answer().status] == [202, 404]
    assert wire.is_at_end()


def test_an_offer_of_another_protocol_is_ignored(api: Client, wire: Wire) -> None:
    """Java's client makes it with each request, and its body belongs to the request."""
    offer = ("Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c", "HTTP2-Settings: AAEAAEAA")
    for framing, body in (
        ("Content-Length: 2", b"{}"),
        ("Transfer-Encoding: chunked", b"1\r\n{\r\n1\r\n}\r\n0\r\n\r\n"),
    ):
        wire.send(*post(api, "Idempotency-Key: k", *offer, framing), body=body)
        assert wire.answer().status == 202
    wire.send("CONNECT localhost:443 HTTP/1.1", "Host: localhost")
    assert problem_of(wire.answer()) == "method_not_allowed"
    assert wire.is_at_end()


def test_answers_without_a_body_have_none(api: Client, wire: Wire) -> None:
    """After HEAD, and with 304."""
    wire.send("HEAD /api/docs HTTP/1.1", "Host: localhost")
    assert int(wire.answer(has_body=False).headers["content-length"]) > 100
    accepted = api.post()
    wire.send(
        f"GET {accepted.headers['Location']} HTTP/1.1",
        *("Host: localhost", f"Authorization: Bearer {api.token}"),
        f"If-None-Match: {accepted.headers['ETag']}",
    )
    unchanged = wire.answer()
    assert (unchanged.status, unchanged.headers.get("content-length")) == (304, None)
    wire.send(*HEALTH)
    assert wire.answer().body == b'{"status": "ok"}'


def test_a_client_that_hangs_up_changes_nothing_for_what_it_sent(api: Client, wire: Wire) -> None:
    wire.send(*post(api, "Idempotency-Key: gone", "Content-Length: 2"), body=b"{}")
    wire.socket.close()
    wait_until(lambda: "Idempotent-Replayed" in api.post(key="gone").headers)


def test_a_client_that_sends_20_mb_can_read_the_refusal(api: Client) -> None:
    """Although it reads only after it has sent everything."""
    size = 20 * 1024 * 1024
    for framing in (f"Content-Length: {size}", "Transfer-Encoding: chunked"):
        with api.connect(120) as connection:
            connection.sendall(api.head("Idempotency-Key: k", framing))
            if "chunked" in framing:
                connection.sendall(b"%x\r\n" % size)
            connection.sendall(b"x" * size)
            if "chunked" in framing:
                connection.sendall(b"\r\n0\r\n\r\n")
            answer = b""
            while part := connection.recv(65536):
                answer += part
        assert status_and_type(answer) == (413, "body_too_large")


def test_expect_100_continue_is_refused_before_the_body(api, wire) -> None:
    """When Content-Length is above the limit."""
    head = api.head("Idempotency-Key: k", "Content-Length: 99999999", "Expect: 100-continue")
    wire.socket.sendall(head)
    assert problem_of(wire.answer()) == "body_too_large"


@pytest.mark.parametrize(
    "head",
    [
        b"POST /api/v1/scripted?a=\xff HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n",
        b"POST /api/v1/\xffscripted HTTP/1.1\r\nHost: x\r\n\r\n",
        b"POST /api/v1/scripted HTTP/1.1\r\nHost: x\r\nContent-Length: x\r\n\r\n",
        b"POST /api/v1/scripted HTTP/1.1\r\nHost: x\r\nContent-Length: -1\r\n\r\n",
        b"POST /api/v1/scripted HTTP/1.1\r\nHost: x\r\nX: a\x00b\r\n\r\n",
        b"POST /api/v1/scripted HTTP/1.1\r\nHost: x\r\nX: a\x01b\r\n\r\n",
        b"POST /api/v1/scripted HTTP/1.1\r\nHost: bad host\r\n" + EMPTY,
        b"POST /api/v1/scripted HTTP/1.1\r\nHost: elsewhere.example\r\n" + EMPTY,
        b"GARBAGE\r\n\r\n",
        b"BREW /api/v1/scripted HTTP/1.1\r\nHost: x\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
        b"POST /api/v1/scripted HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
    ],
)
def test_broken_http_is_answered_with_a_problem(wire, head) -> None:
    """Also where the server answers before the application."""
    wire.socket.sendall(head)
    assert problem_of(wire.answer()) == "malformed_request"


def test_too_many_headers_are_refused(api: Client) -> None:
    many = [f"X-{n}: {'v' * 100}" for n in range(400)]
    head = api.head("Idempotency-Key: k", "Content-Length: 2", *many)
    assert status_and_type(api.raw(head + b"{}")) == (431, "headers_too_large")
    with api.connect(120) as connection:
        connection.sendall(b"POST / HTTP/1.1\r\n")
        answer = b""
        try:
            for _ in range(200):
                connection.sendall(b"X: %s\r\n" % (b"v" * 1000))
            while part := connection.recv(65536):
                answer += part
        except ConnectionResetError, BrokenPipeError:
            return
    assert status_and_type(answer) == (431, "headers_too_large")


def test_garbage_after_a_request_does_not_change_its_response(api, wire):
    wire.send(*post(api, "Idempotency-Key: k", "Content-Length: 2"), body=b"{}RUBBISH\r\n\r\n")
    assert wire.answer().status == 202


def test_half_a_request_stores_nothing(api, wire):
    wire.send(*post(api, "Idempotency-Key: k", "Content-Length: 5"), body=b"{}")
    wire.socket.shutdown(1)
    wait_until(wire.is_at_end)
    assert count(api) == 0


@pytest.mark.parametrize("size", [65_537, 200_000, 2_500_000, 3_000_000])
def test_a_large_body_is_refused_and_the_next_request_works(api, size):
    for _ in range(5):
        problem(api.post(content=b" " * size), 413, "body_too_large")
        assert api.post().status_code == 202


def test_links_keep_the_port_of_the_proxy(api):
    for _ in range(2):
        api.post()
    assert api.get("/api/v1/operations?page_size=1").json()["next"].startswith(f"{api.url}/")


def test_without_a_server_the_proxy_says_when_to_come_back(api, lab):
    with nginx(lab, f"http://localhost:{lab.port()}") as url:
        response = api.post(url + SCRIPTED)
    problem(response, 503, "unavailable")
    assert response.headers["Retry-After"] == "3"


def test_a_browser_gets_a_page_when_the_proxy_gives_up(lab):
    def impatient(folder, _port):
        path = folder / "sekali-api.conf"
        path.write_text(
            re.sub(r"proxy_read_timeout \w+", "proxy_read_timeout 100ms", path.read_text())
        )

    headers = {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8", "X-Request-ID": "r-1"}
    with (
        socket.create_server((HOST, lab.port())) as silent,
        nginx(lab, f"http://{HOST}:{silent.getsockname()[1]}", impatient) as url,
        httpx.Client(base_url=url, headers=headers, timeout=PATIENCE) as browser,
    ):
        for response, status, retry, text in (
            (browser.get("/admin/"), 503, "3", "The server has not responded"),
            (browser.post("/admin/", data={"a": 1}), 503, "3", "whether it was saved"),
            (browser.post("/admin/", content=b" " * 3_000_000), 413, None, "nothing was saved"),
        ):
            assert (response.status_code, response.headers.get("Retry-After")) == (status, retry)
            assert response.headers["Content-Type"] == "text/html"
            assert (text in response.text, "Request id: r-1" in response.text) == (True, True)
        assert browser.get("/.problem/503.html").status_code == 404
        assert browser.get("/admin/", headers={"Accept": "*/*"}).json()["status"] == 503
