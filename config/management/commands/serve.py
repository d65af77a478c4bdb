"""``manage.py serve``: the project on gunicorn."""

import gc
import json
import logging.config
import math
import os
import select
import signal
import socket
from contextlib import suppress
from http import HTTPStatus
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.core.wsgi import get_wsgi_application
from django.db import DatabaseError, connections
from django.urls import get_resolver
from gunicorn.app.base import BaseApplication
from gunicorn.http import errors
from gunicorn.workers.gthread import ThreadWorker

from operations.api import waiting
from operations.api.health import count_missing_migrations
from operations.http import problem
from operations.operators.diagnostics.checks import TAGS
from operations.operators.diagnostics.checks.refused_servers import log_refusals
from sekali.conf import conf

_LARGEST_PROXIED_BODY = 3 * 1024**2
#: Bytes of the URL and of the names and values of all headers.
_LARGEST_HEAD = 32 * 1024


class Command(BaseCommand):
    help = "Serve the API and the admin with gunicorn. Put a buffering proxy in front of it."
    requires_system_checks = TAGS

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--host", default="127.0.0.1")
        parser.add_argument("--port", type=int, default=8000)
        parser.add_argument("--processes", type=int, default=1, help="About one for each core.")

    def handle(self, *_: Any, host: str, port: int, processes: int, **__: Any) -> None:
        settings.SECRET_KEY  # noqa: B018  (raises if it is empty)
        with suppress(DatabaseError):  # The database may come up later.
            if count := count_missing_migrations():
                raise CommandError(f"{count} migrations are not applied: run manage.py migrate.")
        log_refusals()
        connections.close_all()
        Server(f"[{host}]:{port}" if ":" in host else f"{host}:{port}", max(processes, 1)).run()


class Server(BaseApplication):  # type: ignore[misc]
    def __init__(self, bind: str, processes: int) -> None:
        self.bind, self.processes = bind, processes
        super().__init__()

    def load_config(self) -> None:
        options = {
            "bind": self.bind,
            "workers": self.processes,
            "worker_class": f"{__name__}.Worker",
            "threads": settings.SEKALI_API_THREADS,
            "preload_app": True,
            "keepalive": math.ceil(settings.SEKALI_KEEP_ALIVE),
            "graceful_timeout": math.ceil(conf.SEKALI_SHUTDOWN_GRACE),
            # Gunicorn's highest limit. Without one, an endless URL could fill the memory.
            "limit_request_line": 8190,
            "limit_request_field_size": _LARGEST_HEAD,
            # A new process would lose this signal until it has its own handlers. It would then
            # serve for the whole grace period, and be killed in the middle of a request.
            "pre_fork": lambda _arbiter, _worker: mask_sigterm(signal.SIG_BLOCK),
            "post_worker_init": lambda _worker: mask_sigterm(signal.SIG_UNBLOCK),
            "pre_request": refuse_large_head,
            "post_request": discard_unread_body,
            # Django's settings decide which headers of a proxy to trust.
            "forwarded_allow_ips": "",
            "control_socket_disable": True,
            # Undo gunicorn's own log format. Its `logconfig_dict` would turn on its access log.
            "on_starting": lambda _: logging.config.dictConfig(settings.LOGGING),
        }
        for name, value in options.items():
            self.cfg.set(name, value)

    def load(self) -> Any:
        application = get_wsgi_application()
        get_resolver().url_patterns  # noqa: B018  (imports the views before the fork)
        # The processes share these objects as long as their garbage collectors leave them alone.
        gc.freeze()
        os.register_at_fork(after_in_parent=lambda: mask_sigterm(signal.SIG_UNBLOCK))
        return application


def mask_sigterm(how: int) -> None:
    signal.pthread_sigmask(how, {signal.SIGTERM})


def refuse_large_head(_worker: object, request: Any) -> None:
    size = len(request.uri) + sum(len(name) + len(value) for name, value in request.headers)
    if size > _LARGEST_HEAD:
        raise errors.LimitRequestHeaders("the URL and the headers are too large")


def discard_unread_body(_worker: object, _request: object, environ: Any, _response: object) -> None:
    """Gunicorn skips only 64 KiB. Then it closes a connection that the proxy is about to reuse."""
    if 64 * 1024 <= int(environ.get("CONTENT_LENGTH") or 0) <= _LARGEST_PROXIED_BODY:
        with suppress(OSError):
            environ["wsgi.input"].read()


class Worker(ThreadWorker):  # type: ignore[misc]
    """Gunicorn's threaded worker, with two changes for which it has no server hook."""

    def set_accept_enabled(self, enabled: bool) -> None:
        """On shutdown, stop listening at once, so that the proxy turns to another server.

        Gunicorn would let connections queue until it exits, and then reset them.
        """
        super().set_accept_enabled(enabled)
        if not enabled and not self.alive:
            while self.sockets:
                listener = self.sockets.pop()
                while select.select([listener], [], [], 0)[0]:
                    self.accept(listener)
                listener.close()
            waiting.stopping.set()  # `Prefer: wait` could outlast the graceful shutdown.

    def handle_error(self, req: Any, client: socket.socket, addr: Any, exc: Exception) -> None:
        """Report malformed HTTP as a problem instead of an HTML page."""
        if isinstance(exc, errors.LimitRequestHeaders | errors.LimitRequestLine):
            found = problem.describe(431, "headers_too_large", "Shorten the URL or the headers.")
        elif isinstance(exc, errors.ParseException) and req is None:
            found = problem.describe(400, "malformed_request", "This is not valid HTTP.")
        else:
            super().handle_error(req, client, addr, exc)
            return
        status, body = HTTPStatus(found["status"]), json.dumps(found)
        head = f"HTTP/1.1 {status} {status.phrase}\r\nContent-Type: {problem.MEDIA_TYPE}\r\n"
        head += f"Content-Length: {len(body)}\r\nConnection: close\r\n"
        head += "Access-Control-Allow-Origin: *\r\nCache-Control: no-store\r\n"
        with suppress(OSError):
            client.sendall(f"{head}\r\n{body}".encode())
