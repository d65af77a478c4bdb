"""What a project pays for having Sekali: an idle worker, memory in loops, and start-up."""

import os
import subprocess
import sys
from statistics import median

from deploy.local import TREE
from deploy.local.server_account import server_account
from tests.bench.report import CPU
from tests.lab.pgbouncer import pgbouncer

BYTES, MODULES = "bytes for each call", "modules"
#: Both loops are long, so the difference between them leaves out what the first calls keep.
_FEW, _MANY = 2000, 6000
#: The runs of ``manage.py check`` in one round, after one that compiles.
_CHECKS = 5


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


def check(side):
    """Measure ``manage.py check`` in ``small_shop``. The sides take turns."""
    env = {
        "PATH": os.environ["PATH"],
        "DJANGO_SETTINGS_MODULE": "tests.bench.small_shop.settings",
        "BENCH_TOOL": side.tool,
        "REDIS_URL": side.broker.url,
    }
    if "PYTHONSAFEPATH" in side.env:  # it runs another commit
        env |= {name: side.env[name] for name in ("PYTHONSAFEPATH", "PYTHONPATH")}
    argv, times = [sys.executable, "-m", "tests.bench.small_shop"], []
    for _ in range(1 + _CHECKS):
        yield
        modules, seconds = subprocess.check_output(argv, env=env, cwd=TREE).split()[-2:]
        times.append(1000 * float(seconds))
    return {MODULES: int(modules), CPU: median(times[1:])}
