"""More threads use a ``BoundedClient`` than one client of httpx serves."""

import socket
import threading

import httpx
import pytest

from operations.dependencies.deadline import within
from operations.dependencies.http_client import BoundedClient
from tests.lab.threads import together
from tests.sandbox.canned import Canned, canned_server

pytestmark = pytest.mark.slow

THREADS = 110


def test_all_threads_call_at_once_and_keep_their_connections():
    client, all_have_arrived = BoundedClient(timeout=None), threading.Barrier(THREADS)
    all_are_answered = threading.Barrier(THREADS)

    def answer(_):
        all_have_arrived.wait(60)
        return Canned()

    def call_twice(_):
        with within(60):
            client.of_this_process().get(server.url).raise_for_status()
            all_are_answered.wait(60)
            client.of_this_process().get(server.url).raise_for_status()

    with canned_server(answer) as server:
        together(THREADS, call_twice)
    assert len(server.seen) == 2 * THREADS
    assert len({request.peer for request in server.seen}) < 2 * THREADS


def test_the_wait_for_a_connection_ends_with_the_deadline():
    client = BoundedClient(timeout=None, limits=httpx.Limits(max_connections=1))

    def call(_):
        with pytest.raises(httpx.PoolTimeout), within(0.1):
            client.of_this_process().get(server.url)

    with canned_server(Canned()) as server, client.of_this_process().stream("GET", server.url):
        together(20, call)


def test_a_silent_name_server_occupies_one_thread(monkeypatch):
    asked, over = [], threading.Event()

    def look_up(host, *_, **__):
        asked.append(host)
        over.wait(120)
        raise socket.gaierror

    def call(_):
        http = client.of_this_process()  # loading certificates might use up the deadline
        with pytest.raises(httpx.ConnectTimeout), within(1):
            http.get("http://silent.invalid/")

    client = BoundedClient(timeout=None, trust_env=False)
    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    try:
        together(20, call)
    finally:
        over.set()
    assert asked == ["silent.invalid"]
