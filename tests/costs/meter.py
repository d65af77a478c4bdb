"""Counts the statements, sessions and Redis commands that a process sends."""

import re
from typing import NamedTuple

from tests.lab.proxy import Proxy

#: PostgreSQL's message that ends a session. It may arrive after the response.
TERMINATE = b"X\0\0\0\4"


class Cost(NamedTuple):
    statements: int
    sessions: int
    redis: str


class Meter:
    """The proxies of one process."""

    def __init__(self, opened, *urls):
        self.postgres, self.redis = (opened.enter_context(Proxy(url)) for url in urls)
        self.env = {"PROXIES": f"{self.postgres.port} {self.redis.port}"}

    def take(self):
        """Return what the process has sent since the last time."""
        statements = sessions = 0
        data = self._sent_to(self.postgres)
        while data:
            if data[0] == 0:  # only the first message of a session has no type
                sessions, data = sessions + 1, b"?" + data
            end = 1 + int.from_bytes(data[1:5])
            if data.startswith(b"Q"):
                statements += len(data[5:end].rstrip(b"\0; \n").split(b";"))
            statements += data.startswith(b"E")  # it executes a prepared one
            data = data[end:]
        commands = re.findall(rb"\*\d+\r\n\$\d+\r\n(\w+)\r\n", self._sent_to(self.redis))
        return Cost(statements, sessions, b" ".join(commands).decode())

    @staticmethod
    def _sent_to(proxy):
        chunks, proxy.requests = proxy.requests, []
        return b"".join(chunk for chunk in chunks if chunk != TERMINATE)
