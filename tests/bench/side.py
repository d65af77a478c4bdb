"""One tool with a database of its own, and the measurements that apply to any tool."""

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import cached_property, partial
from itertools import count as numbers

import httpx
import psutil
import psycopg

from deploy.local import TREE
from deploy.local.command import Command
from deploy.local.ports import HOST
from tests.bench.load import NEW, Request, requests_per_second, send, send_forms, send_orders
from tests.bench.report import CLAIMS, CPU, RATE, STATEMENTS
from tests.bench.shop import STEPS
from tests.lab.process import Process
from tests.lab.processes import answers
from tests.lab.proxy import Proxy
from tests.lab.rabbitmq import RabbitServer
from tests.lab.waiting import poll

ORDERS = "/api/v1/orders"
#: Added to this environment: DRF and redis-py import optional packages, which cost memory.
PEERS = os.pathsep.join(map(str, TREE.glob(".local/peers/lib/*/site-packages")))
#: The worker class and threads of ``manage.py serve``.
_GUNICORN = (
    "gunicorn --workers 2 --worker-class gthread --threads 8 --preload --keep-alive 75 "
    "--no-control-socket django.core.wsgi:get_wsgi_application()"
)
_SERVICE = "tests.bench.service"
CELERY = (
    "celery -A tests.bench.tools.celery worker "
    "--without-gossip --without-mingle --without-heartbeat"
)
#: Unless a case says otherwise, four processes run jobs, whatever the tool.
WORKERS = {
    "sekali": ["django sekali_worker --concurrency 4"],
    "celery": [f"{CELERY} --concurrency 4"],
    "dramatiq": ["dramatiq --processes 4 --threads 1 django_dramatiq.setup"],
    "procrastinate": ["django procrastinate worker"] * 4,
    "django_tasks": ["django db_worker --interval 0.01 --no-startup-delay"] * 4,
    "dbos": ["tests.bench.shop work"] * 4,
    "pgqueuer": ["tests.bench.shop work"] * 4,
}
#: Callers publish only while the queue has room, which it always has when workers keep up.
EVERY_CALL_WAKES = {"SEKALI_OWNER_BURST": "1000000"}
#: Seconds without progress after which a case fails, so that the others still have time.
PATIENCE = 30
#: Jobs a second below which it fails too.
_SLOWEST = 20
#: The seconds that a proxy adds to a round trip, as for a server one millisecond away.
_ROUND_TRIP = 0.002
#: The requests of one turn, which take many ticks of the clock that counts CPU time.
_TURN = 100
#: By job: the table that it writes to, and how many rows.
_WRITES = {
    "purchase": ("shop_payment", 1),
    "locked": ("shop_payment", 1),
    "waiting": ("shop_order", 2),
    "stepless": ("shop_order", 2),
    "record": ("shop_order", 1),
    "steps": ("shop_order", STEPS),
}
_CANCEL = """
UPDATE operations_operation SET state = 'cancelled', due_at = NULL, finished_at = now()
WHERE finished_at IS NULL AND state <> 'running' AND NOT asleep AND sent_at IS {}
"""
#: By tool: takes the jobs that a worker could start now.
_CONSUME = {
    "sekali": _CANCEL.format("NULL"),
    "procrastinate": "UPDATE procrastinate_jobs SET status = 'cancelled' WHERE status = 'todo'",
}
#: Only a claim draws an epoch for an existing operation.
_CLAIMS = """
SELECT COALESCE(sum(calls), 0)::bigint FROM pg_stat_statements JOIN pg_database ON oid = dbid
WHERE datname = current_database() AND query ~ 'UPDATE operations_operation' AND query ~ 'nextval'
"""
_STATEMENTS = """
SELECT COALESCE(sum(calls), 0)::bigint FROM pg_stat_statements JOIN pg_database ON oid = dbid
WHERE datname = %s
"""
_SESSIONS = """
SELECT pid FROM pg_stat_activity
WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()
"""
#: Where CPU time is spent.
_PARTS = ("Python", "PostgreSQL", "broker")
_numbers = numbers()
#: By template database: the ``Authorization`` headers of its customers, by scheme.
_customers = {}


class Side(ExitStack):
    """Leaving it stops its processes and drops its database.

    :param broker: the server that carries its messages
    :param workers: the command lines of its workers, after ``python -m``
    :param prepare: fills its database
    :param source: a directory with Sekali's packages of another commit
    """

    patience = PATIENCE

    def __init__(self, lab, broker, tool, *, workers=None, prepare=None, source=None, **env):
        super().__init__()
        self.lab, self.broker, self.tool, self.prepare = lab, broker, tool, prepare
        self.worker_lines, self.source = workers or WORKERS[tool], source
        self.name = f"{tool}_{next(_numbers)}"
        self.tally = lab.directory / f"{self.name}.tally"
        self.env = {
            "PATH": os.environ["PATH"],
            "DJANGO_SETTINGS_MODULE": "tests.bench.shop.settings",
            "PYTHONPATH": env.pop("PYTHONPATH", "" if tool == "sekali" else PEERS),
            "BENCH_TOOL": tool,
            "BENCH_TALLY": str(self.tally),
            "BROKER_URL": broker.url,
            **dict.fromkeys(("LOCKS_URL", "CACHE_URL"), lab.broker.url),
        }
        if source:
            paths = filter(None, (str(source), str(TREE), self.env["PYTHONPATH"]))
            self.env |= {"PYTHONSAFEPATH": "1", "PYTHONPATH": os.pathsep.join(paths)}
        self._template = f"{tool}_{source.name}_template" if source else f"{tool}_template"
        self._own_env = env
        self.db, self.processes = None, []

    def open(self):
        """Create its database, unless that is done."""
        if self.db is not None:
            return
        postgres, template = self.lab.postgres, self._template
        self.tally.touch()
        if template not in _customers:
            self.env["DATABASE_URL"] = postgres.create(template)
            _customers[template] = self.call("install")
        self.env |= {"DATABASE_URL": postgres.create(self.name, template), **self._own_env}
        self.customers = _customers[template][self.env.get("BENCH_SCHEME", "Token")]
        self.callback(postgres.drop, self.name)
        self.db = self.enter_context(psycopg.connect(self.env["DATABASE_URL"], autocommit=True))
        self.callback(lambda: [process.discard() for process in self.processes])
        if self.prepare:
            self.fill()

    def fill(self):
        self.empty_broker()
        self.prepare(self)
        self.db.execute("VACUUM ANALYZE")
        with self.lab.postgres.connect() as superuser:
            superuser.execute("CHECKPOINT")  # or it would slow down whatever runs next

    def call(self, function, *arguments, **env):
        """Run a function of ``shop/__main__.py`` in a new process, and return its result."""
        argv = [sys.executable, "-m", "tests.bench.shop", function, *map(json.dumps, arguments)]
        env = self.env | env
        done = subprocess.run(
            argv, env=env, cwd=TREE, capture_output=True, text=True, timeout=600, check=False
        )
        if done.returncode:
            raise RuntimeError(f"{function} failed on {self.tool}:\n{done.stderr[-4000:]}")
        return json.loads(done.stdout.splitlines()[-1])

    def value(self, sql):
        return self.db.execute(sql).fetchone()[0]

    def start(self, line, is_ready=None):
        name = f"{self.name}-{len(self.processes)}"
        command = Command(name=name, argv=[sys.executable, "-m", *line.split()], env=self.env)
        process = Process(self.lab.launcher, command, self.lab.directory / f"{name}.log", is_ready)
        self.processes.append(process)
        return process.start()

    @contextmanager
    def running(self, lines, is_ready=None):
        """Run these programs. An error shows the end of the first one's log."""
        self.tally.write_bytes(b"")
        earlier = len(self.processes)
        try:
            yield [self.start(line, is_ready) for line in lines]
        except Exception as error:
            for process in self.processes[earlier:][:1]:
                error.add_note(process.output()[-4000:])
            raise
        finally:
            while len(self.processes) > earlier:
                self.processes.pop().discard()

    @cached_property
    def url(self):
        """Starts the API, and warms it up."""
        url = f"http://{(address := f'{HOST}:{self.lab.port()}')}"
        self.start(f"{_GUNICORN} --bind {address}", lambda _: answers(url))
        send(url, self.new_orders()[:16])  # the first requests may take more than a second
        requests_per_second(url, self.new_orders(), 1)
        self.db.execute("ANALYZE")
        self.discard_backlog()
        return url

    def new_orders(self, path=ORDERS):
        return [Request("POST", path, customer, key=NEW) for customer in self.customers]

    def serve(self, requests, seconds, *, backlog=True):
        """Measure the API while no worker runs, for one second in each turn."""
        url, served, cpu = self.url, 0, Counter()
        for _ in range(seconds):
            yield
            before = self.cpu()
            with nullcontext() if backlog else self.without_backlog():
                served += requests_per_second(url, requests, 1)
            cpu += self.cpu() - before
            self.discard_backlog()
        yield  # so that no side goes on while another still empties the broker
        return {RATE: served / seconds, **per_job(cpu, served)}

    def cost_of_posts(self, path, turns, keys_in):
        """Measure the CPU of a fixed number of requests in each turn, while no worker runs.

        :param keys_in: the table that must get a row for each key; None sends no keys
        """
        post = partial(
            send_orders, self.url + path, self.customers, _TURN, 1e9, keyed=bool(keys_in)
        )
        return (yield from self._cost_of(post, turns, keys_in))

    def cost_of_forms(self, path, turns, keys_in):
        """The same for forms, which the browsers of logged-in customers submit."""
        post = partial(send_forms, self.url + path, self._browsers, _TURN)
        return (yield from self._cost_of(post, turns, keys_in))

    @cached_property
    def _browsers(self):
        return self.call("browsers")

    def _cost_of(self, post, turns, keys_in):
        post()  # so that each thread has its session, and each session its plans
        cpu = Counter()
        for _ in range(turns):
            yield
            keys = keys_in and self.count(keys_in)
            before = self.cpu()
            post()
            time.sleep(0.05)  # for sessions that are ending
            cpu += self.cpu() - before
            if keys_in:
                self.wait_for_rows(keys_in, keys + _TURN)
        yield
        self.discard_backlog()
        return per_job(cpu, turns * _TURN)

    def enqueue(self, seconds, *, backlog=True, loop="keep_enqueueing"):
        """Measure a loop that enqueues while no worker runs, for one second in each turn."""
        with self.running([f"tests.bench.shop {loop}"]) as (caller,):
            self.wait_for_jobs(200)
            family, elapsed, jobs, cpu = _family(caller.pid), 0, 0, Counter()
            _signal(family, signal.SIGSTOP)
            for _ in range(seconds):
                yield
                before = self.cpu()
                with nullcontext() if backlog else self.without_backlog():
                    began, first = self.wait_for_jobs(0)
                    _signal(family, signal.SIGCONT)
                    time.sleep(1)
                    _signal(family, signal.SIGSTOP)
                    ended, last = self.wait_for_jobs(0)
                cpu += self.cpu() - before
                elapsed, jobs = elapsed + ended - began, jobs + last - first
            if not caller.is_running or "publishing_paused" in caller.output():
                raise RuntimeError(f"{self.tool} did not keep enqueueing")
        yield  # so that no side empties the broker while another is measured
        self.discard_backlog()
        return {RATE: jobs / elapsed, **per_job(cpu, jobs)}

    def distant_loop(self, method, count):
        """Measure a transaction of many calls, with the database and the broker behind proxies."""
        with Proxy(self.env["DATABASE_URL"]) as database, Proxy(self.broker.url) as broker:
            for proxy in (database, broker):
                proxy.delay(_ROUND_TRIP)
            figures = self.call(
                "loop", method, count, DATABASE_URL=database.url, BROKER_URL=broker.url
            )
        if self.tool == "sekali":
            sent = "operations_operation WHERE state = 'pending' AND sent_at IS NOT NULL"
            if self.count(sent) < count:
                raise RuntimeError(f"Only {self.count(sent)} of {count} calls are sent")
        self.discard_backlog()
        return {RATE: figures[RATE], f"{CPU} (Python)": 1000 * figures["CPU seconds"] / count}

    def discard_backlog(self):
        time.sleep(0.1)  # for requests that are still under way
        if self.tool == "sekali":
            self.db.execute(f"{_CANCEL.format('NULL')}; {_CANCEL.format('NOT NULL')}")
        self.empty_broker()

    def empty_broker(self):
        with self.lab.broker.client() as client:
            client.flushall()
        if isinstance(self.broker, RabbitServer):
            # The mailbox of a worker that has just ended may vanish meanwhile.
            self.broker.evaluate("[catch rabbit_amqqueue:purge(Q) || Q <- rabbit_amqqueue:list()].")

    @contextmanager
    def without_backlog(self):
        """Stand in for the workers. Sekali's side also needs ``EVERY_CALL_WAKES``."""
        stop = threading.Event()
        self.db.execute("SET synchronous_commit = off")  # as for a claim
        self.db.execute(_CONSUME[self.tool], prepare=False)

        def consume():
            while not stop.wait(0.025):
                self.db.execute(_CONSUME[self.tool], prepare=False)

        thread = threading.Thread(target=consume)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()

    @contextmanager
    def workers(self):
        with self.running(self.worker_lines) as workers:
            yield workers
            time.sleep(0.3)  # for the last jobs to be acknowledged

    def wait_for_jobs(self, count):
        """Wait until the workers have run so many jobs. Return the time and the exact number."""
        began = since = time.monotonic()
        progress = first = self.tally.stat().st_size
        while (done := self.tally.stat().st_size) < count:
            now = time.monotonic()
            if done > progress:
                progress, since = done, now
            is_late = now > self.patience + min(since, began + (done - first) / _SLOWEST)
            if is_late or not all(process.is_running for process in self.processes):
                raise RuntimeError(
                    f"{self.tool} is at {done} of {count:.0f} jobs after {now - began:.0f} s"
                )
            time.sleep(0.01)
        return time.monotonic(), done

    def count(self, table):
        return self.value(f"SELECT count(*) FROM {table}")

    def store_size(self):
        """Bytes in Sekali's tables and indexes, without the space that later rows would reuse."""
        tables = "FROM pg_stat_user_tables WHERE relname LIKE 'operations%'"
        for (table,) in self.db.execute(f"SELECT relname {tables}").fetchall():
            self.db.execute(f"VACUUM FULL {table}")
        return int(self.value(f"SELECT sum(pg_total_relation_size(relid)) {tables}"))

    def wait_for_rows(self, table, count):
        if not poll(lambda: self.count(table) == count, PATIENCE):
            raise RuntimeError(f"{table} has {self.count(table)} rows instead of {count}")

    def drain(self, job, count, fill="enqueue"):
        """Measure workers on a backlog, between 20% and 90% of it to leave out their start."""
        self.empty_broker()
        self.call("purchases" if job in ("purchase", "locked") else fill, job, count)
        self.db.execute("ANALYZE")
        table, each = _WRITES.get(job, ("shop_payment", 0))
        rows = self.count(table) + each * count
        with self.workers() as workers, self._peaks(workers) as peaks:
            began, first = self.wait_for_jobs(count * 0.2)
            before = self.cpu()
            ended, last = self.wait_for_jobs(count * 0.9)
            cpu = self.cpu() - before
            self.wait_for_jobs(count)
            self.wait_for_rows(table, rows)
            if self.tool == "sekali":
                # A job is counted before its outcome is stored. If its worker were killed in
                # between, the next round would rescue the job and report a lost claim.
                self.wait_for_rows("operations_operation WHERE state = 'running'", 0)
        if not (jobs := last - first):
            raise RuntimeError(f"{count} jobs are too few to measure")
        return {RATE: jobs / (ended - began), **peaks, **per_job(cpu, jobs)}

    def idle(self, seconds):
        """Measure one second of workers that have nothing to do. They stay for the next round.

        All sides are measured at once, so of PostgreSQL only this database's sessions count.
        """
        if is_new := not self.processes:
            for line in self.worker_lines:
                self.start(line)
        dispatchers = partial(self.count, "operations_node WHERE dispatches")
        if self.tool == "sekali" and not poll(dispatchers, 4 * PATIENCE):
            raise RuntimeError(f"No worker dispatches:\n{self.processes[0].output()[-4000:]}")
        settled_at = time.monotonic() + (seconds if is_new else 0)
        yield
        time.sleep(max(settled_at - time.monotonic(), 0))
        yield
        sessions = [pid for (pid,) in self.db.execute(_SESSIONS)]
        sent = self._statements()
        began, before = time.monotonic(), self.cpu(sessions)
        yield
        time.sleep(max(began + seconds - time.monotonic(), 0))
        used, elapsed = self.cpu(sessions) - before, time.monotonic() - began
        used["broker"] = 0  # the sides share it
        if not sessions:  # as with plain Celery. Without any, ``cpu()`` counts the whole server
            used["PostgreSQL"] = 0
        if not all(process.is_running for process in self.processes):
            raise RuntimeError(f"The worker has ended:\n{self.processes[0].output()[-4000:]}")
        return {STATEMENTS: (self._statements() - sent) / elapsed, **per_job(used, elapsed)}

    def _statements(self):
        """How many its database has completed, with BEGIN and SET. Another database is asked."""
        with self.lab.postgres.connect() as superuser:
            superuser.execute("CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
            return superuser.execute(_STATEMENTS, [self.name]).fetchone()[0]

    def drain_counting_claims(self, job, count):
        """Also those that found nothing count, from the workers' start to their end."""
        with self.lab.postgres.connect(self.name) as superuser:
            superuser.execute("CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
            superuser.execute("SELECT pg_stat_statements_reset()")
            figures = self.drain(job, count)
            (claims,) = superuser.execute(_CLAIMS).fetchone()
        if claims < count:
            raise RuntimeError(f"Only {claims} statements look like claims of the {count} jobs")
        return figures | {CLAIMS: claims / count}

    def drain_calls(self, count, seconds, job="waiting"):
        """Drain jobs that call a service, which answers after so many seconds."""
        url = f"http://{HOST}:{(port := self.lab.port())}"
        self.env["BENCH_SERVICE"] = f"{url}/{seconds}"
        with self.running([f"{_SERVICE} {port}"], lambda _: answers(f"{url}/peak")):
            figures = self.drain(job, count)
            return figures | {"calls at once": httpx.get(f"{url}/peak", trust_env=False).json()}

    @contextmanager
    def _peaks(self, workers):
        """Sample the workers' connections four times a second, and their memory once."""
        peaks, stop = {"MiB": 0, "connections": 0}, threading.Event()
        sql = """
            SELECT count(*) FROM pg_stat_activity
            WHERE datname = %s AND backend_type = 'client backend' AND pid <> %s
        """
        parameters = (self.name, self.db.info.backend_pid)

        def note(unit, value):
            peaks[unit] = max(peaks[unit], value)

        def sample():
            with self.lab.postgres.connect() as superuser:
                for number in numbers(1):
                    is_last = stop.wait(0.25)
                    note("connections", superuser.execute(sql, parameters).fetchone()[0])
                    if is_last or number % 4 == 0:
                        note("MiB", _memory(workers))
                    if is_last:
                        return

        with ThreadPoolExecutor(1) as thread:
            sampling = thread.submit(sample)
            try:
                yield peaks
            finally:
                stop.set()
            sampling.result()

    @property
    def postgres_pid(self):
        return int((self.lab.postgres.cluster / "postmaster.pid").read_text().split()[0])

    def cpu(self, sessions=None):
        """The CPU seconds used so far, by the tool's processes and by the servers.

        :param sessions: the processes of PostgreSQL that count, if not all
        """
        own = [one.pid for one in self.processes if _SERVICE not in one.command.argv]
        brokers = {self.lab.broker.pid, self.broker.pid}
        used, postgres = Counter(), sessions or [self.postgres_pid]
        for name, pids in zip(_PARTS, (own, postgres, brokers), strict=True):
            for process in (process for pid in pids for process in _family(pid)):
                with suppress(psutil.NoSuchProcess):
                    used[name] += sum(process.cpu_times()[:4])
        return used


def _memory(workers):
    """MiB. The proportional set size counts a page once, however many forks share it."""
    size = 0
    for process in (process for worker in workers for process in _family(worker.pid)):
        with suppress(psutil.NoSuchProcess):
            size += process.memory_full_info().pss
    return size / 2**20


def _family(pid):
    process = psutil.Process(pid)
    return [process, *process.children(recursive=True)]


def _signal(processes, number):
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def per_job(cpu, count):
    parts = {f"{CPU} ({name})": 1000 * cpu[name] / count for name in _PARTS}
    return {CPU: sum(parts.values()), **parts}
