"""``manage.py dispatch``: run a dispatcher until SIGTERM or SIGINT."""

import signal
import threading
from typing import Any

from django.core.management.base import BaseCommand

from operations.attempts import session
from operations.broker import get_broker
from operations.diagnostics.checks import TAGS, exit_without_postgres
from operations.diagnostics.checks.refused_servers import log_refusals
from operations.dispatch.dispatcher import Dispatcher
from operations.dispatch.migrating import wait_for_migrations
from operations.observability import traces
from operations.observability.liveness import show_life
from operations.observability.readiness import tell_ready
from sekali import discovery


class Command(BaseCommand):
    help = "Send due operations to the broker and rescue lost ones. Several dispatchers may run."
    requires_system_checks = TAGS

    def handle(self, *_: Any, **__: Any) -> None:
        exit_without_postgres()
        discovery.finish()
        stop = threading.Event()
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda *_: stop.set())
        session.configure("dispatcher")
        log_refusals()
        dispatcher = Dispatcher(get_broker())
        tell_ready()

        def between_rounds(pause: float) -> bool:
            show_life()
            return stop.wait(pause)

        with traces.unrecorded():
            if wait_for_migrations(between_rounds, needs_database=True):
                dispatcher.run(between_rounds)
