"""The platform's processes, which tests start, pause, kill and restart."""

import os
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Self

from deploy.local import platform_commands
from deploy.local.command import Command
from deploy.local.ports import HOST
from tests.lab.process import Process
from tests.lab.services import Lab

FLOWER_LOGIN = ("admin", "of-this-test")


class Stack:
    """The platform's processes with one database: all of them, or those that a test needs.

    ``env`` is added to the environment of each process. Later changes of it apply to processes that
    start later. All stacks share the broker, so workers and dispatchers must end with their test:
    otherwise they would take the messages of other tests.
    """

    def __init__(
        self,
        lab: Lab,
        database_url: str = "",
        *,
        env: Mapping[str, str] | None = None,
        broker_url: str = "",
        cache_url: str = "",
        locks_url: str = "",
        name: str = "stack",
    ) -> None:
        """By default the URLs are those of the lab's servers."""
        self.lab = lab
        self.database_url = database_url or lab.postgres.url
        self.broker_url = broker_url or lab.broker.url
        self.cache_url = cache_url or lab.cache.url
        self.locks_url = locks_url or lab.locks.url
        self.directory = lab.directory / name
        self.directory.mkdir(exist_ok=True)
        self.apis: list[Process] = []
        self.workers: list[Process] = []
        self.dispatchers: list[Process] = []
        self.beat: Process | None = None
        self.exporter: Process | None = None
        self.flower: Process | None = None
        self._api_ports: list[int] = []
        # Most stacks get the same port, so that their processes have the same environment.
        self._sandbox_port = lab.returned_ports.pop() if lab.returned_ports else lab.port()
        self.sandbox_url = f"http://{HOST}:{self._sandbox_port}"
        self.env = {
            **os.environ,
            "DATABASE_URL": self.database_url,
            "BROKER_URL": self.broker_url,
            "CACHE_URL": self.cache_url,
            "LOCKS_URL": self.locks_url,
            "SUPPLIER_URL": f"{self.sandbox_url}/supplier",
            "STRIPE_API_BASE": f"{self.sandbox_url}/gateway",
            **(env or {}),
        }
        self.is_closed = False
        self.sandbox = self.process(
            platform_commands.sandbox(
                self.env, self._sandbox_port, self.directory / "sandbox.sqlite3"
            ),
            lambda _: answers(f"{self.sandbox_url}/healthz"),
        )

    @property
    def api_urls(self) -> list[str]:
        """The URL of each API, in the order of their start."""
        return [f"http://{HOST}:{port}" for port in self._api_ports]

    @property
    def api_url(self) -> str:
        """The URL of the first API."""
        return self.api_urls[0]

    def start(
        self,
        *,
        apis: int = 1,
        workers: int = 1,
        dispatchers: int = 1,
        beat: bool = False,
        sandbox: bool = True,
    ) -> Self:
        """Start this many processes of each type; return when all are ready."""
        wanted = [self.sandbox.start(wait=False)] if sandbox else []
        wanted += [self.add_api(wait=False) for _ in range(apis - len(self.apis))]
        wanted += [self.add_worker(wait=False) for _ in range(workers - len(self.workers))]
        wanted += [
            self.add_dispatcher(wait=False) for _ in range(dispatchers - len(self.dispatchers))
        ]
        if beat and self.beat is None:
            schedule = self.directory / "beat"
            self.beat = self.process(platform_commands.beat(self.env, schedule)).start(wait=False)
            wanted.append(self.beat)
        for process in wanted:
            process.wait_ready()
        return self

    def add_api(
        self, *, env: Mapping[str, str] | None = None, processes: int = 1, wait: bool = True
    ) -> Process:
        """Start one more API on its own port. A single process serves requests itself."""
        port = self.lab.port()
        self._api_ports.append(port)
        name = f"api-{len(self.apis) + 1}"
        command = platform_commands.api(
            {**self.env, **(env or {})}, port, processes=processes, name=name
        )
        process = self.process(command, lambda _: answers(f"http://{HOST}:{port}/healthz"))
        self.apis.append(process)
        return process.start(wait=wait)

    def add_worker(
        self,
        *,
        env: Mapping[str, str] | None = None,
        concurrency: int = 2,
        queues: str = "",
        wait: bool = True,
    ) -> Process:
        """Start one more worker that runs only operations, and does not dispatch."""
        options = ("--no-dispatcher", "--concurrency", str(concurrency), "--queues", queues)
        command = sekali_worker({**self.env, **(env or {})}, self._next_worker_name(), *options)
        return self._add_worker(command, wait)

    def add_celery_worker(
        self, *options: str, env: Mapping[str, str] | None = None, wait: bool = True
    ) -> Process:
        """Start one more ``celery worker``, which runs tasks and operations, and dispatches."""
        command = platform_commands.worker(
            {**self.env, **(env or {})}, self._next_worker_name(), *options
        )
        return self._add_worker(command, wait)

    def _next_worker_name(self) -> str:
        return f"worker-{len(self.workers) + 1}"

    def _add_worker(self, command: Command, wait: bool) -> Process:
        process = self.process(command, lambda worker: "ready." in worker.output())
        self.workers.append(process)
        return process.start(wait=wait)

    def add_dispatcher(self, *, env: Mapping[str, str] | None = None, wait: bool = True) -> Process:
        """Start one more dispatcher."""
        name = f"dispatcher-{len(self.dispatchers) + 1}"
        process = self.process(platform_commands.dispatcher({**self.env, **(env or {})}, name))
        self.dispatchers.append(process)
        return process.start(wait=wait)

    def add_exporter(self, *, env: Mapping[str, str] | None = None) -> str:
        """Start the exporter of metrics; return its URL."""
        port = self.lab.port()
        url = f"http://{HOST}:{port}"
        command = platform_commands.exporter({**self.env, **(env or {})}, port)
        self.exporter = self.process(command, lambda _: answers(f"{url}/healthz")).start()
        return f"{url}/metrics"

    def add_flower(self) -> str:
        """Start Flower; return its URL. Its login is :data:`FLOWER_LOGIN`."""
        port = self.lab.port()
        url = f"http://{HOST}:{port}"
        env = {**self.env, "FLOWER_BASIC_AUTH": ":".join(FLOWER_LOGIN)}
        command = platform_commands.flower(env, port)
        self.flower = self.process(command, lambda _: answers(f"{url}/healthcheck")).start()
        return url

    def scale_workers(self, count: int) -> None:
        """Start workers or end the newest ones, until there are ``count``."""
        while len(self.workers) > count:
            self.workers.pop().terminate()
        added = [self.add_worker(wait=False) for _ in range(count - len(self.workers))]
        for process in added:
            process.wait_ready()

    def process(
        self, command: Command, is_ready: Callable[[Process], bool] | None = None
    ) -> Process:
        """Another program, which is not started yet."""
        log = self.directory / f"{command.name}.log"
        return Process(self.lab.launcher, command, log, is_ready)

    def manage(self, *arguments: str, timeout: float = 60.0) -> str:
        """Run a command of ``manage.py``; return its standard output.

        Raises ``AssertionError`` with its output when it fails.
        """
        command = platform_commands.manage(self.env, *arguments)
        done = self.lab.launcher.run(command, timeout)
        if done.returncode:
            raise AssertionError(f"manage.py {arguments[0]} failed:\n{done.stdout}{done.stderr}")
        return done.stdout

    @property
    def processes(self) -> list[Process]:
        single = [process for process in (self.beat, self.exporter, self.flower) if process]
        return [self.sandbox, *self.workers, *self.dispatchers, *single, *self.apis]

    def recover(self) -> None:
        """Make every server and every started process run again."""
        for server in self.lab.servers:
            server.recover()
        for process in self.processes:
            if process.is_running:
                process.cont()
            else:
                process.discard()
                process.start(wait=False)
        for process in self.processes:
            process.wait_ready()

    def close(self) -> None:
        """Kill what still runs."""
        self.is_closed = True
        for process in reversed(self.processes):
            process.discard()
        self.lab.returned_ports.append(self._sandbox_port)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def sekali_worker(env: Mapping[str, str], name: str, *options: str) -> Command:
    """``manage.py sekali_worker``. ``options`` are added to its own, or replace them."""
    arguments = ("sekali_worker", "-n", f"{name}@%h", "--concurrency", "2", *options)
    argv = platform_commands.manage(env, *arguments).argv
    return replace(platform_commands.worker(env, name), argv=argv)


def answers(url: str, *, timeout: float = 5.0) -> bool:
    """Whether a GET returns a status below 500 within ``timeout`` seconds."""
    try:
        with urllib.request.urlopen(url, timeout=timeout):  # noqa: S310
            return True
    except urllib.error.HTTPError as error:
        with error:
            return error.code < 500
    except OSError:
        return False
