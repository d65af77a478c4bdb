"""Uses a connection of its own around each test, as pytest-rerunfailures does under xdist."""

import socket


def pytest_runtest_logstart():
    with socket.create_server(("127.0.0.1", 0)) as server:
        socket.create_connection(server.getsockname()).close()
