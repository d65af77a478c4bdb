"""A slow HTTP service: ``python -m tests.bench.service PORT``.

``GET /0.5`` answers after half a second. ``GET /lull`` answers when no request has come for three
seconds. ``GET /peak`` answers with the most requests that have waited at once since it was last
asked. The service shares the CPU with the workers that are measured, so it parses no more than it
must.
"""

import asyncio
import sys
import time
from typing import ClassVar

from deploy.local.ports import HOST


class Connection(asyncio.Protocol):
    waiting = peak = last_request = 0
    held: ClassVar = []

    def connection_made(self, transport):
        self.transport, self.received = transport, b""

    def data_received(self, data):
        self.received += data
        if not self.received.endswith(b"\r\n\r\n"):
            return
        path, self.received = self.received.split()[1][1:], b""
        if path == b"peak":
            self.answer(b"%d" % Connection.peak)
            Connection.peak = 0
        else:
            Connection.last_request = time.monotonic()
            if path == b"lull":
                self.held.append(self)
            else:
                asyncio.get_running_loop().call_later(float(path), self.finish)
            Connection.waiting += 1
            Connection.peak = max(Connection.peak, Connection.waiting)

    def finish(self):
        Connection.waiting -= 1
        self.answer(b"ok")

    def answer(self, body):
        self.transport.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))


async def serve(port):
    server = await asyncio.get_running_loop().create_server(Connection, HOST, port, backlog=4096)
    async with server:
        while True:
            await asyncio.sleep(0.5)
            if time.monotonic() > Connection.last_request + 3:
                for held in Connection.held:
                    held.finish()
                Connection.held.clear()


if __name__ == "__main__":
    asyncio.run(serve(int(sys.argv[1])))
