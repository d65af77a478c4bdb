"""Runs Celery's tests once, on servers and a worker of their own."""

import json
import os
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from urllib.parse import urlsplit

import pytest

from deploy.local import TREE
from tests.celery_suite.verdict import Run
from tests.host.installation import HostProject
from tests.lab.services import Lab

FILES = ("t/integration/test_tasks.py", "t/integration/test_canvas.py")
#: The tests mostly wait, and each one purges the queue. So several labs run a part each.
PARTS = 4
#: One process, like the worker that Celery's tests start themselves.
_WORKER = (
    "-m celery -A tests.celery_suite.worker worker --pool prefork --concurrency 1 --loglevel INFO "
    "--without-gossip --without-mingle"
)
_PLUGINS = ("pytest_timeout", "celery.contrib.pytest", "tests.celery_suite.fixtures")
_STORED_RUNS = "SELECT kind, sum(attempts) FROM operations_operation GROUP BY kind"


def run_side(side, source, output, selection):
    """Run the tests that ``selection``, a list of pytest's arguments, selects.

    The logs of pytest and of the workers are left in the directory ``output``.
    """
    with ThreadPoolExecutor(PARTS) as threads:
        parts = [
            threads.submit(_run_part, side, source, output / f"part-{part}", selection, part)
            for part in range(PARTS)
        ]
    outcomes, runs, stored = {}, Counter(), Counter()
    for part in parts:
        its_outcomes, its_runs, its_stored = part.result()
        outcomes |= its_outcomes
        runs += its_runs
        stored += its_stored
    return Run(outcomes, runs=runs.total(), not_durable=dict(runs - stored))


def _run_part(side, source, output, selection, part):
    """Return the outcomes by test, and by task how many runs the worker and the store counted."""
    output.mkdir()
    with closing(Lab()) as lab:
        lab.postgres.start()
        lab.broker.start()
        env = _environment(lab, source, output) | {"SUITE_PART": f"{part}/{PARTS}"}
        if side == "durable":
            env["DJANGO_SETTINGS_MODULE"] = "tests.celery_suite.settings"
        with HostProject(lab, sys.executable, output, lab.postgres.create(side), **env) as project:
            if side == "durable":
                project.run("-m", "django", "migrate")
            project.start(_WORKER, ready=" ready.")
            _pytest(source, project.env, selection, output / "pytest.log")
        runs = Counter(line.split()[0] for line in (output / "runs").read_text().splitlines())
        stored = Counter()
        if side == "durable":
            with lab.postgres.connect(side) as session:
                for kind, attempts in session.execute(_STORED_RUNS):
                    stored[kind.removeprefix("celery:")] = int(attempts)
    return json.loads((output / "outcomes.json").read_text()), runs, stored


def _environment(lab, source, output):
    (output / "runs").touch()
    broker = urlsplit(lab.broker.url)
    return {
        "PYTHONPATH": os.pathsep.join(map(str, (TREE, source))),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",  # so no plugin runs a failed test again
        "C_FORCE_ROOT": "1",
        "SUITE_RUNS": str(output / "runs"),
        "SUITE_OUTCOMES": str(output / "outcomes.json"),
        # Without these, Celery's tests and its default application would use localhost.
        **dict.fromkeys(("TEST_BROKER", "CELERY_BROKER_URL"), lab.broker.url),
        **dict.fromkeys(("TEST_BACKEND", "CELERY_RESULT_BACKEND"), lab.broker.url),
        "REDIS_HOST": broker.hostname,
        "REDIS_PORT": str(broker.port),
    }


def _pytest(source, env, selection, log):
    plugins = [f"-p{plugin}" for plugin in _PLUGINS]
    options = ["-v", "--tb=short", "--timeout=600", "--durations=15", "-pno:cacheprovider"]
    argv = [sys.executable, "-u", "-m", "pytest", *plugins, *options, *FILES, *selection]
    with log.open("w") as output:
        done = subprocess.run(argv, cwd=source, env=env, stdout=output, stderr=output, check=False)
    # Some tests fail on plain Celery too, and a selection may leave a part empty.
    codes = pytest.ExitCode
    if done.returncode not in (codes.OK, codes.TESTS_FAILED, codes.NO_TESTS_COLLECTED):
        sys.exit(f"pytest ended with status {done.returncode}:\n{log.read_text()[-4000:]}")
