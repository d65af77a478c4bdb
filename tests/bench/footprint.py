"""What a project pays for having Sekali: an idle worker, memory, and start-up."""

import os
import re
import subprocess
import sys
from pathlib import Path
from statistics import mean, median

import psutil

from deploy.local import TREE
from deploy.local.server_account import server_account
from tests.bench.report import CPU
from tests.bench.side import CELERY
from tests.lab.pgbouncer import pgbouncer

BYTES, MODULES = "bytes for each call", "modules"
WORKER_PSS, CHILD_USS = "MiB of PSS in all", "MiB of USS in a child"
_WORKER = f"{CELERY} --concurrency 2"
#: Both loops are long, so the difference between them leaves out what the first calls keep.
_FEW, _MANY = 2000, 6000
#: The processes that start in one round, after one that compiles.
_STARTS = 4


def behind_pgbouncer(side):
    """Prepare a side whose processes reach their database through PgBouncer."""
    pooler = pgbouncer(side.lab, side.env["DATABASE_URL"], server_account(), sessions=10)
    pooler.start()
    side.callback(pooler.shut_down)
    side.env["DATABASE_URL"] = pooler.url


def loop_memory(method, side):
    """Measure how the peak memory of one transaction grows with its calls."""
    few, many = (side.call("loop", method, count)["MiB"] for count in (_FEW, _MANY))
    side.discard_backlog()
    return {BYTES: (many - few) * 2**20 / (_MANY - _FEW)}


def old_worker(side):
    """Measure the memory of a worker whose children have collected garbage."""
    side.empty_broker()
    side.call("enqueue", "collect", 40)
    with side.running([_WORKER]) as (worker,):
        side.wait_for_jobs(40)
        if side.tool == "sekali":
            side.wait_for_rows("operations_operation WHERE state = 'running'", 0)
        children = [child.pid for child in psutil.Process(worker.pid).children()]
        return {
            WORKER_PSS: sum(_mebibytes(pid, "Pss_Anon") for pid in (worker.pid, *children)),
            CHILD_USS: mean(_mebibytes(pid, "Private_Dirty") for pid in children),
        }


def _mebibytes(pid, field):
    """Read a sum from the kernel. psutil's would include libraries that other programs share."""
    sums = Path(f"/proc/{pid}/smaps_rollup").read_text()
    return int(re.search(rf"{field}: +(\d+) kB", sums)[1]) / 1024


def new_child(side):
    """Measure how much more CPU a worker takes for a task if each task gets a new child."""
    side.patience, costs = 300, []
    for option, count in ("", 200), ("--max-tasks-per-child 1", 50):
        side.worker_lines = [f"{_WORKER} {option}"]
        costs.append(side.drain("record", count)[f"{CPU} (Python)"])
    return {CPU: costs[1] - costs[0]}


def start(stage, side):
    """Measure a new process of ``small_shop`` up to a stage, with PostgreSQL's share."""
    env = {
        "PATH": os.environ["PATH"],
        "DJANGO_SETTINGS_MODULE": "tests.bench.small_shop.settings",
        "BENCH_TOOL": side.tool,
        "BENCH_STAGE": stage,
        "DATABASE_URL": side.env["DATABASE_URL"],
        "REDIS_URL": side.broker.url,
    }
    if side.source:
        env["PYTHONPATH"] = side.env["PYTHONPATH"]
    # Celery puts the working directory first in ``sys.path``, before Sekali is imported.
    directory = side.source or TREE
    argv, times = [sys.executable, "-m", "tests.bench.small_shop"], []
    for _ in range(1 + _STARTS):
        yield
        if stage == "new_database":
            env["DATABASE_URL"] = side.lab.postgres.create("new_database")
        before = side.cpu()["PostgreSQL"]
        modules, seconds = subprocess.check_output(argv, env=env, cwd=directory).split()[-2:]
        times.append(1000 * (float(seconds) + side.cpu()["PostgreSQL"] - before))
    return {MODULES: int(modules), CPU: median(times[1:])}
