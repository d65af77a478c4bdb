"""Runs one side of the twins: a web server, a prefork worker, a database and two Redis servers.

Scenarios share a site's processes, unless a fault has ended or disturbed them.
"""

import json
import os
import secrets
import signal
import sys
from abc import ABC, abstractmethod
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from unittest.mock import patch

import httpx

from deploy.local import TREE
from deploy.local.local_directory import LocalDirectory
from deploy.local.private_files import private_directory
from deploy.local.servers.server_files import ServerFiles
from deploy.local.servers.valkey import Valkey
from tests.differential.twins.world import World
from tests.host.installation import HostProject
from tests.lab.services import ValkeyServer
from tests.lab.waiting import PATIENCE, wait_until

PROJECT = "tests.differential.twins.project"
#: The seconds after which the project's locks and leases expire.
LOCK_TTL = 30
#: These shorten pauses. No limit is lowered, so a busy machine causes no fault of its own.
SHORT_PAUSES = {
    "SEKALI_DISPATCH_INTERVAL": "0.2",
    "SEKALI_PARK_DELAY": "0.5",
    "SEKALI_BREAKER_COOLDOWN": "1",
    "SEKALI_CACHE_REST": "0.2",
}


class Redis(ValkeyServer):
    """A server that comes back empty, or with the snapshot that a scenario has saved."""

    def __init__(self, lab, name):
        files = ServerFiles(LocalDirectory(TREE / ".local"))
        data = private_directory(lab.directory / name, files.account)
        password, program = secrets.token_hex(), files.valkey_program()
        server = Valkey(name, data, lab.port(), password, program, files.account, {"save": '""'})
        super().__init__(lab.launcher, server, lab.directory / f"{name}.log")
        self.snapshot = data / "dump.rdb"

    def ask(self, *command):
        with self.client(timeout_s=PATIENCE) as client:
            return client.execute_command(*command)

    def count_of(self, command):
        """Return how often the server has run this command."""
        return self.ask("INFO", "commandstats").get(f"cmdstat_{command}", {}).get("calls", 0)


class TwinSite(ABC):
    def __init__(self, lab, path, template, side):
        self.postgres, self._name, self._port = lab.postgres, path.name, lab.port()
        self._template = template
        self.redis, self.broker = Redis(lab, self._name), Redis(lab, f"{self._name}_broker")
        self.world = World(path / "world")
        self.failed_requests = []
        self._project = HostProject(
            lab,
            sys.executable,
            path,
            self.postgres.url_of(self._name),
            DJANGO_SETTINGS_MODULE=f"{PROJECT}.settings",
            PYTHONPATH=str(TREE),
            C_FORCE_ROOT="1",
            CELERY_BROKER_URL=self.broker.url,
            REDIS_URL=self.redis.url,
            TWIN_SIDE=side,
            **SHORT_PAUSES,
        )
        # The mere presence of this setting changes how readers wait.
        self._project.env.pop("SEKALI_CACHE_LOAD_WAIT", None)
        self._http = httpx.Client(
            base_url=f"http://127.0.0.1:{self._port}",
            headers={"Connection": "close"},
            timeout=PATIENCE,
            trust_env=False,
        )
        self._threads = ThreadPoolExecutor(32)
        self._worker = self._session = self._restarts_at_start = None

    def play(self, scenario):
        """Run a scenario, and return its harm."""
        self.world.clear()
        self.failed_requests.clear()
        try:
            if self._restarts_at_start != self._restarts():
                self._start()
            self._forget_calls()
            return scenario(self)
        except BaseException:
            self._stop()
            raise
        finally:
            self._print_logs()

    def close(self):
        self._stop()
        self._threads.shutdown()
        self._http.close()
        self.redis.shut_down()
        self.broker.shut_down()
        self.postgres.drop(self._name)

    def _print_logs(self):
        """pytest shows this output if the test fails."""
        for process in self._project.started:
            print(process.log, process.output()[-8000:], sep="\n")  # noqa: T201

    def _restarts(self):
        return [server.ends for server in (self.postgres, self.redis, self.broker)]

    def _start(self):
        self._stop()
        self._project.started.clear()
        self.postgres.create(self._name, self._template)
        for server in (self.redis, self.broker):
            server.snapshot.unlink(missing_ok=True)
            server.start()
            server.flush()
        self._project.start(f"-m {PROJECT} {self._port}", ready="Serving")
        self.start_worker()
        self._restarts_at_start = self._restarts()

    def _stop(self):
        self.use_only_once()
        for process in self._project.started:
            process.discard()
        self._disconnect()

    def use_only_once(self):
        """Give the next scenario new processes and empty servers."""
        self._restarts_at_start = None

    def restart_with(self, **settings):
        """Change settings for the rest of this scenario."""
        with patch.object(self._project, "env", self._project.env | settings):
            self._start()
        self._forget_calls()
        self.use_only_once()

    # The database

    def column(self, sql, *parameters):
        self._session = self._session or self.postgres.connect(self._name)
        return [value for (value,) in self._session.execute(sql, parameters)]

    def create(self, model, key="id"):
        """Add a row, and return its key. No earlier scenario has locked or cached that key."""
        return self.column(f"INSERT INTO project_{model} DEFAULT VALUES RETURNING {key}")[0]

    def entries(self, pk):
        return self.column("SELECT entries FROM project_account WHERE id = %s", pk)[0]

    def restart_database(self):
        self._disconnect()
        self.postgres.restart()

    @contextmanager
    def database_down(self):
        self._disconnect()
        self.postgres.shut_down()
        try:
            yield
        finally:
            self.postgres.start()

    def _disconnect(self):
        if self._session:
            self._session.close()
            self._session = None

    # Requests and calls

    def request(self, view, *arguments):
        return self.post(f"/view/{view}", json=arguments)

    def post(self, path, **options):
        response = self._http.post(path, **options)
        if not response.is_success:
            self.failed_requests.append(response)
        return response

    def begin_request(self, view, *arguments):
        """Return the future of a response."""
        return self._threads.submit(self.request, view, *arguments)

    def read(self, view, *arguments):
        return self.request(view, *arguments).raise_for_status().json()

    def delay(self, task, *arguments):
        self._http.post(f"/delay/{task}", json=arguments).raise_for_status()

    def finish(self):
        wait_until(lambda: not self.open_calls())

    @contextmanager
    def paused_at(self, name, start, *arguments):
        """Call ``start``, and keep the project's code at the gate ``name`` during the block."""
        gate = self.world.close_gate(name)
        started = start(*arguments)
        wait_until(gate.waiting)
        yield started
        gate.open()

    # The worker

    def start_worker(self):
        self._worker = self.add_worker("-c 3")

    def add_worker(self, options, **settings):
        options += " -l INFO --without-mingle --without-gossip --without-heartbeat"
        command = f"-m celery -A {PROJECT}.celery worker {options}"
        with patch.object(self._project, "env", self._project.env | settings):
            return self._project.start(command, ready=" ready.")

    def lose_worker(self, signal_number):
        """End the worker, and skip the time in which its locks and messages would expire."""
        wait_until(self.has_accepted_calls)
        if signal_number != signal.SIGKILL:
            os.kill(self._worker.pid, signal_number)
            wait_until(lambda: not self._worker.is_running)
        self._worker.kill()
        for key in self.redis.ask("KEYS", "*"):
            if 0 <= self.redis.ask("TTL", key) <= LOCK_TTL:
                self.redis.ask("DEL", key)
        for tag in self.broker.ask("HKEYS", "unacked"):
            self.broker.ask("ZADD", "unacked_index", 0, tag)
        self.broker.ask("DEL", "unacked_mutex")
        self._give_up_on_worker()

    def lose_messages(self):
        """Restart the broker without its data, while no worker runs."""
        self.broker.restart()
        self._give_up_on_worker()

    def has_accepted_calls(self):
        """A child can begin a call before the worker's main process learns of that."""
        return self._http.get("/active").json() == len(self.open_calls())

    # Each side has its own way to see the following.

    @abstractmethod
    def open_calls(self):
        """Return the ids of this scenario's calls that are running or will still run."""

    @abstractmethod
    def failed_calls(self):
        """Return how many calls have ended without success."""

    @abstractmethod
    def wait_for_rival(self, tries=1):
        """Wait until somebody has found a lock taken so many times, or has given up."""

    @abstractmethod
    def outlast_silence(self):
        """Skip the time after which a silent worker counts as lost, and wait for what follows."""

    @abstractmethod
    def _forget_calls(self):
        """Leave the calls of earlier scenarios out of the counts."""

    @abstractmethod
    def _give_up_on_worker(self):
        """Treat the worker as gone for good."""


class PlainSite(TwinSite):
    uses_sekali = False

    def open_calls(self):
        ended = {*self.world.noted("SUCCESS", "FAILURE", "REVOKED"), *self._vanished}
        return set(self.world.noted("sent")) - ended

    def failed_calls(self):
        return len(set(self.world.noted("sent")) - set(self.world.noted("SUCCESS")))

    def wait_for_rival(self, tries=1):
        before = self.redis.count_of("set")  # with which redis-py polls
        wait_until(lambda: self.redis.count_of("set") >= before + tries)

    def outlast_silence(self):
        """Plain Celery never gives up on a call that a worker has acknowledged."""

    def _forget_calls(self):
        self._vanished = set()

    def _give_up_on_worker(self):
        self._vanished |= self.open_calls() - self._calls_in_broker()

    def has_accepted_calls(self):
        unacknowledged = self._calls_in_broker() & set(self.world.noted("acknowledged early"))
        return super().has_accepted_calls() and not unacknowledged

    def _calls_in_broker(self):
        queued = [json.loads(text) for text in self.broker.ask("LRANGE", "celery", 0, -1)]
        taken = [json.loads(text)[0] for text in self.broker.ask("HVALS", "unacked")]
        return {message["headers"]["id"] for message in queued + taken}


class SekaliSite(TwinSite):
    uses_sekali = True

    def open_calls(self):
        return self._calls("state IN ('pending', 'running')")

    def failed_calls(self):
        return len(self._calls("state <> 'done'"))

    def wait_for_rival(self, tries=1):
        wait_until(lambda: self.has_rival(tries))

    def has_rival(self, tries=1):
        """Return whether a process waits for a lease, or the newest call has found it taken."""
        has_tried = """
            seq = (SELECT max(seq) FROM operations_operation)
            AND (state = 'dead' OR deferred_for ->> 'code' = 'lease' AND deferrals >= %s)
        """
        is_blocked = self.redis.ask("INFO", "clients")["blocked_clients"]
        return is_blocked or self._calls(has_tried, tries)

    def outlast_silence(self):
        self._give_up_on_worker()
        wait_until(lambda: self._calls("announced"))

    def replay(self, task):
        """Replay a task's dead letters, as an operator would."""
        options = f"--task {PROJECT}.with_sekali.{task} --reason Repaired --wait"
        self._project.run(*f"-m django sekali dead-letters replay {options}".split())

    def deferred_calls(self):
        return self._calls("deferrals > 0")

    def _calls(self, condition, *parameters):
        own = "seq > %s AND starts_with(kind, 'celery:')"
        sql = f"SELECT id FROM operations_operation WHERE {own} AND ({condition})"
        return self.column(sql, self._last_earlier, *parameters)

    def _forget_calls(self):
        [self._last_earlier] = self.column("SELECT COALESCE(max(seq), 0) FROM operations_operation")

    def _give_up_on_worker(self):
        self._session.execute("""
            DELETE FROM operations_node;
            UPDATE operations_heartbeat SET expires_at = now();
            UPDATE operations_operation SET due_at = now() WHERE state = 'running'
        """)
