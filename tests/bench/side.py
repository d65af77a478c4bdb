"""One tool with a database of its own, and the measurements that apply to any tool."""

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import cached_property
from itertools import count as numbers

import psutil
import psycopg

from deploy.local import TREE
from deploy.local.command import Command
from deploy.local.ports import HOST
from tests.bench.load import NEW, Request, requests_per_second
from tests.bench.shop import PRODUCTS
from tests.lab.process import Process
from tests.lab.processes import answers
from tests.lab.waiting import wait_until

ORDERS = "/api/v1/orders"
#: Added to this environment: DRF and redis-py import optional packages, which cost memory.
_PEERS = os.pathsep.join(map(str, TREE.glob(".local/peers/lib/*/site-packages")))
#: The worker class and threads of ``manage.py serve``.
_GUNICORN = (
    "gunicorn --workers 2 --worker-class gthread --threads 8 --preload --keep-alive 75 "
    "--no-control-socket django.core.wsgi:get_wsgi_application()"
)
#: Four processes run jobs, whatever the tool.
_WORKERS = {
    "sekali": ["django sekali_worker --concurrency 4"],
    "celery": [
        (
            "celery -A tests.bench.tools.celery worker --concurrency 4 "
            "--without-gossip --without-mingle --without-heartbeat"
        )
    ],
    "dramatiq": ["dramatiq --processes 4 --threads 1 django_dramatiq.setup"],
    "procrastinate": ["django procrastinate worker"] * 4,
    "django_tasks": ["django db_worker --interval 0.01 --no-startup-delay --verbosity 0"] * 4,
    "dbos": ["tests.bench.shop work"] * 4,
}
_CANCEL = """
UPDATE operations_operation SET state = 'cancelled', due_at = NULL, finished_at = now()
WHERE finished_at IS NULL AND state <> 'running' AND NOT asleep AND sent_at IS {}
"""
#: By tool: takes the jobs that a worker could start now.
_CONSUME = {
    "sekali": _CANCEL.format("NOT NULL"),
    "procrastinate": "UPDATE procrastinate_jobs SET status = 'cancelled' WHERE status = 'todo'",
}
_numbers = numbers()
#: By tool: the customers in its template database.
_customers = {}


class Side(ExitStack):
    """Leaving it stops its processes and drops its database."""

    def __init__(self, lab, tool, **env):
        super().__init__()
        self.lab, self.tool = lab, tool
        number = next(_numbers)
        self.name, template = f"{tool}_{number}", f"{tool}_template"
        self.tally = lab.directory / f"{self.name}.tally"
        self.tally.touch()
        valkey = f"{lab.broker.url.rpartition('/')[0]}/{number % 16}"
        self.env = {
            "PATH": os.environ["PATH"],
            "DJANGO_SETTINGS_MODULE": "tests.bench.shop.settings",
            "PYTHONPATH": "" if tool == "sekali" else _PEERS,
            "BENCH_TOOL": tool,
            "BENCH_TALLY": str(self.tally),
            **dict.fromkeys(("BROKER_URL", "LOCKS_URL", "CACHE_URL"), valkey),
        }
        if tool not in _customers:
            self.env["DATABASE_URL"] = lab.postgres.create(template)
            _customers[tool] = self.call("install")
        self.customers = _customers[tool]
        self.env |= {"DATABASE_URL": lab.postgres.create(self.name, template), **env}
        self.callback(lab.postgres.drop, self.name)
        self.db = self.enter_context(psycopg.connect(self.env["DATABASE_URL"], autocommit=True))
        self.processes = []
        self.callback(lambda: [process.discard() for process in self.processes])

    def call(self, function, *arguments):
        """Run a function of ``shop/__main__.py`` in a new process, and return its result."""
        argv = [sys.executable, "-m", "tests.bench.shop", function, *map(json.dumps, arguments)]
        return json.loads(subprocess.check_output(argv, env=self.env, cwd=TREE).splitlines()[-1])

    def value(self, sql):
        return self.db.execute(sql).fetchone()[0]

    def start(self, line, is_ready=None):
        name = f"{self.name}-{len(self.processes)}"
        command = Command(name=name, argv=[sys.executable, "-m", *line.split()], env=self.env)
        process = Process(self.lab.launcher, command, self.lab.directory / f"{name}.log", is_ready)
        self.processes.append(process)
        return process.start()

    @cached_property
    def url(self):
        """Starts the API, and warms it up."""
        url = f"http://{(address := f'{HOST}:{self.lab.port()}')}"
        self.start(f"{_GUNICORN} --bind {address}", lambda _: answers(url))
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
        return {"per second": served / seconds, **_per_job(cpu, served)}

    def enqueue(self, seconds, *, backlog=True):
        """Measure a loop that enqueues while no worker runs, for one second in each turn."""
        self.tally.write_bytes(b"")
        caller = self.start("tests.bench.shop keep_enqueueing")
        self.wait_for_jobs(200)
        family, elapsed, jobs = _family(caller.pid), 0, 0
        _signal(family, signal.SIGSTOP)
        for _ in range(2 * seconds):
            yield
            with nullcontext() if backlog else self.without_backlog():
                began, first = self.wait_for_jobs(0)
                _signal(family, signal.SIGCONT)
                time.sleep(1)
                _signal(family, signal.SIGSTOP)
                ended, last = self.wait_for_jobs(0)
            elapsed, jobs = elapsed + ended - began, jobs + last - first
        if not caller.is_running or "publishing_paused" in caller.output():
            raise RuntimeError(f"{self.tool} did not keep enqueueing: {caller.output()[-4000:]}")
        caller.discard()
        self.processes.remove(caller)
        self.discard_backlog()
        return {"per second": jobs / elapsed}

    def discard_backlog(self):
        time.sleep(0.1)  # for requests that are still under way
        if self.tool == "sekali":
            self.db.execute(f"{_CANCEL.format('NULL')}; {_CANCEL.format('NOT NULL')}")
        with self.lab.broker.client() as client:
            client.flushall()

    @contextmanager
    def without_backlog(self):
        """Stand in for the workers. With a backlog, Sekali's callers would publish no messages."""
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
        self.tally.write_bytes(b"")
        workers = [self.start(line) for line in _WORKERS[self.tool]]
        try:
            yield workers
            time.sleep(0.3)  # for the last jobs to be acknowledged
        except Exception as error:
            error.add_note(workers[0].output()[-4000:])
            raise
        finally:
            for worker in workers:
                worker.discard()
                self.processes.remove(worker)

    def wait_for_jobs(self, count):
        """Wait until the workers have run so many jobs. Return the time and the exact number."""
        progress, since = 0, time.monotonic()
        while (done := self.tally.stat().st_size) < count:
            if done > progress:
                progress, since = done, time.monotonic()
            if time.monotonic() > since + 60 or not all(p.is_running for p in self.processes):
                raise RuntimeError(f"{self.tool} stopped after {done} of {count:.0f} jobs")
            time.sleep(0.01)
        return time.monotonic(), done

    def wait_for_payments(self, count):
        sql = "SELECT count(*) FROM shop_payment"
        wait_until(lambda: self.value(sql) == count, message=f"expected {count} payments")

    def drain(self, job, count, products=PRODUCTS):
        """Measure workers on a backlog, between 15% and 90% of it to leave out their start.

        They are suspended after each 15%, while the next side has its turn.
        """
        payments = self.value("SELECT count(*) FROM shop_payment")
        if job in ("purchase", "locked"):
            self.call("purchases", job, count, products)
            payments += count
        else:
            self.call("enqueue", job, count)
        self.db.execute("ANALYZE")
        with self.workers() as workers:
            self.wait_for_jobs(count * 0.15)
            family = [process for worker in workers for process in _family(worker.pid)]
            seconds, jobs, cpu = 0, 0, Counter()
            try:
                _signal(family, signal.SIGSTOP)
                yield
                for share in (0.3, 0.45, 0.6, 0.75, 0.9):
                    before = self.cpu()
                    began, first = self.wait_for_jobs(0)
                    _signal(family, signal.SIGCONT)
                    ended, last = self.wait_for_jobs(count * share)
                    _signal(family, signal.SIGSTOP)
                    seconds, jobs = seconds + ended - began, jobs + last - first
                    cpu += self.cpu() - before
                    yield
            finally:
                _signal(family, signal.SIGCONT)
            self.wait_for_jobs(count)
            self.wait_for_payments(payments)
            # The proportional set size counts a page once, however many forks share it.
            memory = sum(p.memory_full_info().pss for one in workers for p in _family(one.pid))
        if not jobs:
            raise RuntimeError(f"{count} jobs are too few to measure")
        return {"per second": jobs / seconds, "MiB": memory / 2**20, **_per_job(cpu, jobs)}

    def cpu(self):
        """The CPU seconds used so far, by group of processes."""
        postgres = int((self.lab.postgres.cluster / "postmaster.pid").read_text().split()[0])
        groups = [("PostgreSQL", process) for process in _family(postgres)]
        for process in self.processes:
            main, *children = _family(process.pid)
            groups += [("main", main), *(("children", child) for child in children)]
        used = Counter()
        for name, process in groups:
            with suppress(psutil.NoSuchProcess):
                used[name] += sum(process.cpu_times()[:4])
        return used


def _family(pid):
    process = psutil.Process(pid)
    return [process, *process.children(recursive=True)]


def _signal(processes, number):
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def _per_job(cpu, count):
    return {f"CPU ms {name}": 1000 * seconds / count for name, seconds in cpu.items()}
