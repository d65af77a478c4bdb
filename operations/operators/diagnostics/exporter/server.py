"""The HTTP server of the exporter."""

import hmac
from collections.abc import Iterable
from typing import Any
from wsgiref.simple_server import WSGIRequestHandler, make_server

from prometheus_client import CollectorRegistry, make_wsgi_app
from prometheus_client.exposition import ThreadingWSGIServer

from operations.operators.diagnostics.exporter.collector import SekaliCollector
from operations.operators.diagnostics.exporter.shared_count import SharedCount
from sekali.conf import conf

#: Seconds after which a client that sends nothing is cut off.
PATIENCE = 5.0


class _Handler(WSGIRequestHandler):
    timeout = PATIENCE

    def log_message(self, format: str, *arguments: Any) -> None:
        """Scrapes are not logged."""


def make_exporter(host: str, port: int, count: SharedCount) -> ThreadingWSGIServer:
    """Return a listening server. If ``SEKALI_METRICS_TOKEN`` is set, scrapes must send it.

    :raises OSError: the address is taken
    """
    registry = CollectorRegistry(auto_describe=False)
    registry.register(SekaliCollector(count.for_scrape))
    answer = make_wsgi_app(registry)
    expected = f"Bearer {conf.METRICS_TOKEN}".encode() if conf.METRICS_TOKEN else b""

    def application(environ: dict[str, Any], start_response: Any) -> Iterable[bytes]:
        if environ["PATH_INFO"] == "/healthz":
            start_response("200 OK", [("Content-Type", "text/plain")])
            return [b"ok\n"]
        given = environ.get("HTTP_AUTHORIZATION", "").encode("latin-1")
        if expected and not hmac.compare_digest(given, expected):
            start_response("401 Unauthorized", [("WWW-Authenticate", "Bearer")])
            return [b"Send SEKALI_METRICS_TOKEN as bearer token.\n"]
        if environ["PATH_INFO"] != "/metrics":
            start_response("404 Not Found", [("Content-Type", "text/plain")])
            return [b"The metrics are at /metrics.\n"]
        found: Iterable[bytes] = answer(environ, start_response)
        return found

    return make_server(host, port, application, ThreadingWSGIServer, _Handler)
