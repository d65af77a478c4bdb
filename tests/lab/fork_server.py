"""Starts Python programs quickly: what all of them import is imported once.

Run as ``python -m tests.lab.fork_server FD [--example]``. For each request on that socket it forks,
and the new process runs the program as ``python -u`` would. Importing takes more processor time
than all the rest of a start, and tests start thousands of processes.

The server itself imports only packages that do not read Django's settings, because these depend on
the environment. So a project imports Sekali itself, and in its own order. With ``--example``, the
server forks another one for each environment, which loads the example project and then forks the
programs that have exactly this environment.

A request says whether the program ends with the interpreter's teardown. The teardown frees every
object, so a fork would first have to copy all the memory that it shares with the server.
"""

import atexit
import gc
import importlib
import io
import json
import os
import runpy
import signal
import socket
import sys
import tempfile
import threading
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple, NoReturn

import django
from django.conf import settings
from django.contrib.auth.hashers import PBKDF2PasswordHasher
from django.db.migrations.loader import MigrationLoader

_PACKAGES = (
    "billiard.popen_fork",
    "billiard.synchronize",
    "celery.app.amqp",
    "celery.app.control",
    "celery.app.events",
    "celery.app.log",
    "celery.apps.beat",
    "celery.apps.worker",
    "celery.backends.redis",
    "celery.backends.rpc",
    "celery.bin.celery",  # with the commands of others, such as Flower
    "celery.concurrency.prefork",
    "celery.contrib.django.task",
    "celery.fixups.django",
    "celery.worker.autoscale",
    "celery.worker.components",
    "celery.worker.consumer",
    "celery.worker.loops",
    "celery.worker.pidbox",
    "celery.worker.strategy",
    "cronsim",
    "django.contrib.admin",
    "django.contrib.messages",
    "django.contrib.postgres.fields",
    "django.contrib.postgres.operations",
    "django.contrib.staticfiles.finders",
    "django.core.management",
    "django.db.backends.postgresql.base",
    "django.db.migrations.autodetector",
    "django.db.migrations.executor",
    "django.forms.models",
    "django.views.debug",
    "django_redis.client",
    "httpx",
    "kombu.transport.pyamqp",
    "kombu.transport.redis",
    "markdown_it",
    "packaging.version",
    "prometheus_client",
    "redis.asyncio",
    "requests",
    "rest_framework.compat",
    "sqlite3",
    "uuid_utils.compat",
)
#: Only the example project has these. Sekali or Django would notice some of them in another one.
_EXAMPLE_PACKAGES = (
    "django.test",
    "gunicorn.app.base",
    "gunicorn.workers.gthread",
    "httptools",
    "python_ipware",
    "sentry_sdk.integrations.django",
    "stripe._payment_intent",
    "stripe._stripe_client",
    "uvloop",
    "whitenoise",
)
#: What programs of a role import after Django has loaded the apps.
_PLATFORM = {
    "api": (
        "config.management.commands.serve",
        "config.middleware",
        "config.urls",
        "django_redis.cache",
        "whitenoise.middleware",
    ),
    "dispatcher": ("django_redis.cache", "operations.management.commands.dispatch"),
    "worker": ("operations.management.commands.sekali_worker", "operations.engine.pulling.startup"),
}
#: The largest request: arguments and environment as JSON.
REQUEST_BYTES = 200_000
#: Most tests share an environment: one for each role, broker and set of time-outs.
_MOST_ENVIRONMENTS = 16


def main() -> NoReturn:
    """Serve until the other end of the socket closes."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    is_example = "--example" in sys.argv
    with _loading():
        for package in _PACKAGES + (_EXAMPLE_PACKAGES if is_example else ()):
            _preload(package)
    assert not settings.configured, "one of the packages has read the settings"
    hash_passwords_quickly()
    del sys.modules["tests.lab"], sys.modules["tests"]  # a project may have its own
    _serve(socket.socket(fileno=int(sys.argv[1])), _Environments() if is_example else None)


def hash_passwords_quickly() -> None:
    """At production strength each login would cost a third of a second of CPU time."""
    PBKDF2PasswordHasher.iterations = 1000


@contextmanager
def _loading() -> Iterator[None]:
    """Keep the garbage collector away from what the block loads, during it and afterwards."""
    gc.disable()
    yield
    gc.freeze()  # or else each process would copy the memory of these objects
    gc.enable()


def _preload(module: str) -> None:
    # Only an optimisation: a program that needs a missing module reports that itself.
    with suppress(ModuleNotFoundError):
        importlib.import_module(module)


class _Server(NamedTuple):
    """A server that has loaded the platform. It ends when ``requests`` is closed."""

    pid: int
    requests: socket.socket


class _Environments:
    """The servers that have loaded the platform. The least recently used one ends first."""

    def __init__(self) -> None:
        self._servers: OrderedDict[str, _Server | None] = OrderedDict()

    def server(
        self, request: dict[str, Any], requests: socket.socket, descriptors: list[int]
    ) -> socket.socket | None:
        """The server for a program, or None if its environment does not allow to load the platform.

        A new server closes ``requests`` and ``descriptors``, which are not for it.
        """
        if request["arguments"][:2] != ["-m", "celery"] and request["arguments"][0] != "manage.py":
            return None
        key = json.dumps([request["env"], request["cwd"]], sort_keys=True)
        if key not in self._servers:
            if len(self._servers) == _MOST_ENVIRONMENTS:
                _, oldest = self._servers.popitem(last=False)
                if oldest:
                    oldest.requests.close()
                    os.waitpid(oldest.pid, 0)
            self._servers[key] = self._start(request, requests, descriptors)
        self._servers.move_to_end(key)
        server = self._servers[key]
        return server.requests if server else None

    def close(self) -> None:
        """In a fork: give up the sockets, or else the servers would not see the end of this one."""
        for server in self._servers.values():
            if server:
                server.requests.close()

    def _start(
        self, request: dict[str, Any], requests: socket.socket, descriptors: list[int]
    ) -> _Server | None:
        here, there = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        pid = os.fork()
        if not pid:
            requests.close()
            here.close()
            self.close()
            for descriptor in descriptors:
                os.close(descriptor)
            if not _load_platform(request):
                os._exit(1)
            there.sendall(b"loaded")
            _serve(there, None)
        there.close()
        if here.recv(100):
            return _Server(pid, here)
        here.close()
        os.waitpid(pid, 0)
        return None


def _load_platform(request: dict[str, Any]) -> bool:
    """Load it as a program with this environment does. False if that had effects.

    An exception ends this process. Then the program itself tells what is wrong.
    """
    _enter(request)
    with tempfile.TemporaryFile() as output, _loading():
        _write_to(output.fileno(), output.fileno())
        importlib.import_module("config.celery")
        django.setup()
        for module in _PLATFORM.get(request["env"].get("SEKALI_ROLE"), ()):
            _preload(module)
        if request["env"].get("SEKALI_ROLE") == "api":  # it checks that they are applied
            MigrationLoader(None, load=False).load_disk()
        return threading.active_count() == 1 and not os.fstat(output.fileno()).st_size


def _serve(requests: socket.socket, environments: _Environments | None) -> NoReturn:
    """Start a process for each request, and run the program in it."""
    with requests:
        while True:
            content, descriptors, _, _ = socket.recv_fds(requests, REQUEST_BYTES, 3)
            if not content:
                os._exit(0)
            request = json.loads(content)
            server = environments.server(request, requests, descriptors) if environments else None
            if server:
                socket.send_fds(server, [content], descriptors)
                pid = int(server.recv(100))
            else:
                pid = _fork_orphan()
            if not pid:
                break
            for descriptor in descriptors:
                os.close(descriptor)
            requests.sendall(str(pid).encode())
    if environments:
        environments.close()
    _become(request, descriptors)
    if request["has_teardown"]:
        _run(request["arguments"])
        sys.exit()
    _exit_without_teardown(_exit_code_of(request["arguments"]))


def _fork_orphan() -> int:
    """Fork a process that does not stay a child of this one; return its id here, and there 0."""
    read, write = os.pipe()
    if child := os.fork():
        os.close(write)
        pid = int(os.read(read, 100))
        os.close(read)
        os.waitpid(child, 0)
        return pid
    os.close(read)
    if orphan := os.fork():
        os.write(write, str(orphan).encode())
        os._exit(0)
    os.close(write)
    return 0


def _become(request: dict[str, Any], descriptors: list[int]) -> None:
    """Take over what a new program has: session, signals, environment, directory and output."""
    os.setsid()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    _enter(request)
    output, errors, may_start = descriptors
    _write_to(output, errors)
    os.close(output)
    os.close(errors)
    if not os.read(may_start, 1):  # the starter died before it recorded this process
        os._exit(1)
    os.close(may_start)


def _enter(request: dict[str, Any]) -> None:
    if (path := request["env"].get("PYTHONPATH", "")) != os.environ.get("PYTHONPATH", ""):
        sys.path[1:1] = filter(None, path.split(os.pathsep))  # behind the program's directory
    os.environ.clear()
    os.environ.update(request["env"])
    os.chdir(request["cwd"])
    sys.path[0] = request["cwd"]


def _write_to(output: int, errors: int) -> None:
    os.dup2(output, 1)
    os.dup2(errors, 2)
    sys.stdout = _unbuffered(1, "strict")
    sys.stderr = _unbuffered(2, "backslashreplace")


def _unbuffered(descriptor: int, errors: str) -> io.TextIOWrapper:
    raw = io.FileIO(descriptor, "w", closefd=False)
    return io.TextIOWrapper(raw, encoding="utf-8", errors=errors, write_through=True)


def _run(arguments: list[str]) -> None:
    """``["-m", "celery", …]``, ``["-c", "print()", …]`` or ``["manage.py", …]``"""
    if arguments[0] == "-c":
        sys.argv = ["-c", *arguments[2:]]
        program = sys.modules["__main__"] = ModuleType("__main__")
        exec(arguments[1], vars(program))  # noqa: S102
    elif arguments[0] == "-m":
        sys.argv = arguments[1:]
        runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = arguments
        sys.path[0] = str(Path(arguments[0]).resolve().parent)
        runpy.run_path(arguments[0], run_name="__main__")


def _exit_code_of(arguments: list[str]) -> int:
    """Run the program. Any end but an exit code is left to Python, which reports the error."""
    try:
        _run(arguments)
    except SystemExit as end:
        if not isinstance(end.code, int | None):
            raise
        return end.code or 0
    return 0


def _exit_without_teardown(code: int) -> NoReturn:
    """Do what Python does before its teardown: wait for threads, and run ``atexit`` functions."""
    threading._shutdown()
    atexit._run_exitfuncs()
    for stream in sys.stdout, sys.stderr:  # the program may have given these a buffer
        if stream and not stream.closed:
            stream.flush()
    os._exit(code)


if __name__ == "__main__":
    main()
