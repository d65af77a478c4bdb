"""``manage.py exporter``: serve ``/metrics`` for Prometheus until SIGTERM or SIGINT."""

import ipaddress
import signal
import threading
from typing import Any

from django.core.management.base import CommandError, CommandParser

from locks.management.base import ReportCommand
from operations.observability import traces
from operations.observability.readiness import tell_ready
from operations.operators.diagnostics.checks import TAGS
from operations.operators.diagnostics.exporter import problem_metrics
from operations.operators.diagnostics.exporter.server import make_exporter
from operations.operators.diagnostics.exporter.shared_count import SharedCount
from sekali.conf import conf


class Command(ReportCommand):
    help = "Serve /metrics for Prometheus. One exporter is enough for all processes and hosts."
    requires_system_checks = TAGS

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--host", default="127.0.0.1")
        parser.add_argument("--port", type=int, default=9808)

    def handle(self, *_: Any, host: str, port: int, **__: Any) -> None:
        if not conf.METRICS_TOKEN and not _is_loopback(host):
            raise CommandError(
                f"Anyone could read the metrics on {host}: set SEKALI_METRICS_TOKEN, and give it "
                "to Prometheus as 'authorization: {credentials: ...}'."
            )
        count = SharedCount()
        try:
            server = make_exporter(host, port, count)
        except OSError as error:
            raise CommandError(f"Cannot listen on {host}:{port}: {error.strerror}.") from None
        for number in (signal.SIGTERM, signal.SIGINT):
            # Call shutdown() in another thread, because it blocks until serve_forever() has
            # returned.
            signal.signal(number, lambda *_: threading.Thread(target=server.shutdown).start())  # noqa: TID251
        tell_ready()
        with server, count, traces.unrecorded(), problem_metrics.examining(count):
            server.serve_forever()


def _is_loopback(host: str) -> bool:
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
