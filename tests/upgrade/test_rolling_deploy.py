"""The processes of the previous release survive the migration, and share work with new ones."""

import json
import subprocess
import sys
from dataclasses import replace

import psycopg
import pytest

from deploy.local import TREE, platform_commands
from tests.lab.processes import Stack
from tests.lab.waiting import wait_until
from tests.upgrade.releases import APPS, PREVIOUS, check_out

pytestmark = [pytest.mark.full, pytest.mark.timeout(600)]

STOPS = 20
CLIENT = """
import json, sys
from django.core.management import call_command
from journeys.operations import stop, travel
names = {"call_command": call_command, "stop": stop, "travel": travel}
for line in sys.stdin:
    print("=", json.dumps(eval(line, names), default=str))
"""


class Release:
    """Runs the commands of one tree. Its workers include a dispatcher."""

    def __init__(self, stack, name, tree=TREE):
        self.stack, self.name = stack, name
        self.env = stack.env | {"RELEASE": name}
        self.tree = tree

    def __enter__(self):
        """Start a process that stays, as a web process does."""
        self.client = subprocess.Popen(
            [sys.executable, "-u", "manage.py", "shell", "-v0", "-c", CLIENT],
            cwd=self.tree,
            env=self.env,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        return self

    def __exit__(self, *_):
        self.client.kill()
        self.client.communicate()

    def evaluate(self, expression):
        self.client.stdin.write(f"{expression}\n")
        self.client.stdin.flush()
        for line in self.client.stdout:
            if line.startswith("= "):
                return json.loads(line[2:])
        pytest.fail(f"The {self.name} release failed in {expression}")

    def migrate(self):
        self.evaluate("call_command('migrate', verbosity=0)")

    def start_worker(self):
        command = platform_commands.sekali_worker(
            self.env, f"{self.name}-{len(self.stack.workers)}"
        )
        worker = self.stack.process(
            replace(command, cwd=self.tree), lambda w: "ready." in w.output()
        )
        self.stack.workers.append(worker)
        worker.start(wait=False).wait_ready(120)
        return worker

    def travel(self, name):
        return self.evaluate(f"travel.enqueue({name!r}).id")

    def finish(self, id):
        """Signal the journey; return its result."""
        assert self.evaluate(f"travel.get({id!r}).signal('go')")
        return self.evaluate(f"travel.get({id!r}).wait(120)")


def test_each_release_continues_the_work_of_the_other(
    lab, postgres, broker, locks, cache_server, tmp_path_factory
):
    url = postgres.create("rolling_deploy")
    env = {"EXTRA_APPS": "journeys", "PYTHONPATH": str(APPS)}
    with (
        Stack(lab, url, env=env, name="rolling") as stack,
        psycopg.connect(url, autocommit=True) as database,
        Release(stack, "old", check_out(PREVIOUS, tmp_path_factory)) as old,
        Release(stack, "new") as new,
    ):

        def effects(start=""):
            query = "SELECT name FROM auth_group WHERE name ~ %s ORDER BY id"
            rows = database.execute(query, [f"^{start}.* (old|new) "])
            return [name.split()[:2] for (name,) in rows]

        old.migrate()
        old_worker = old.start_worker()
        before = old.travel("before")
        wait_until(lambda: effects("before"))

        new.migrate()
        # An old worker alone: it prepared its statements before the migration.
        assert new.finish(before) == ["old", "old", "5.00"]
        forward = new.travel("forward")
        wait_until(lambda: effects("forward"))

        new_worker = new.start_worker()
        both = [old.travel("mixed-old"), new.travel("mixed-new")]
        for n in range(STOPS):
            (old, new)[n % 2].evaluate(f"stop.enqueue('stop-{n}').id")
        assert [new.finish(both[0])[2], old.finish(both[1])[2]] == ["5.00", "5.00"]
        wait_until(lambda: len(effects("stop")) == STOPS)
        assert [name for name, _ in effects("stop")] == [f"stop-{n}" for n in range(STOPS)]

        assert old_worker.terminate() == 0
        assert old.finish(forward) == ["old", "new", "5.00"]
        back = old.travel("back")
        wait_until(lambda: effects("back"))

        # A rollback of the code, which keeps the new schema.
        old.start_worker()
        assert new_worker.terminate() == 0
        assert old.finish(back) == ["new", "old", "5.00"]

        names = [name for name, _ in effects()]
        assert len(names) == len(set(names)) == 5 * 4 + STOPS
        ours = "SELECT DISTINCT state FROM operations_operation WHERE kind LIKE 'journeys.%'"
        assert database.execute(ours).fetchall() == [("done",)]
        lines = [line for worker in stack.workers for line in worker.log_lines()]
        assert [line for line in lines if line["level"] in ("error", "critical")] == []
