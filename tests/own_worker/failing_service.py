"""An HTTP service that responds, fails or hangs as the test says."""

import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

#: The requests of a call that uses up its retries.
ATTEMPTS = 6


class FailingService(BaseHTTPRequestHandler):
    def do_GET(self):
        _, side, caller, record = self.path.split("/")
        mode = self.server.mode
        if has_failed := mode != "up" or record == "broken":
            self.server.failed.append((side, caller))
        with suppress(OSError):
            if mode == "hangs":
                self.rfile.read()  # until the client gives up
            self.send_response(503 if has_failed else 200)
            self.end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture
def service():
    with ThreadingHTTPServer(("127.0.0.1", 0), FailingService) as server:
        server.mode, server.failed = "up", []
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()
