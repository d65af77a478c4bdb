"""The web processes of the previous release survive the migration, and new workers take over.

They connect as the role that ``doctor`` advises, which is granted nothing after the migration.
"""

import json
import subprocess
import sys
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from urllib.parse import urlsplit

import pytest

from deploy.local import TREE, platform_commands
from tests.host.installation import run
from tests.lab.processes import Stack, sekali_worker
from tests.lab.waiting import wait_until
from tests.upgrade.releases import APPS, COMMITS, PREVIOUS, check_out

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]

STOPS = 20
RESTRICT = """
GRANT USAGE ON SCHEMA public TO {role};
GRANT SELECT, INSERT, UPDATE, DELETE ON {tables} TO {role};
GRANT USAGE, SELECT ON ALL SEQUENCES IN SCHEMA public TO {role};
"""
TABLES = "SELECT string_agg(tablename, ', ') FROM pg_tables WHERE schemaname = 'public'"
FORBIDDEN = """
SELECT relname FROM pg_class WHERE relname ~ '^(operations|locks)_' AND CASE relkind
    WHEN 'r' THEN NOT has_table_privilege('restricted', oid, 'INSERT')
    WHEN 'S' THEN NOT has_sequence_privilege('restricted', oid, 'USAGE')
END
"""
CLIENT = """
import json, sys
from journeys.operations import stop, travel
names = {"stop": stop, "travel": travel}
for line in sys.stdin:
    print("=", json.dumps(eval(line, names), default=str))
"""
RESUME = """
from django.contrib.auth.models import User
from django.core.management import call_command
from deliveries.operations import send
from operations.models import Operation
send.get(Operation.objects.get(kind="deliveries.send").id).signal("go")
User.objects.create_superuser("operator")
call_command(*"sekali dead-letters replay --task=deliveries.load --by=operator --reason=x".split())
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

    def manage(self, *arguments, **env):
        return run(sys.executable, "manage.py", *arguments, cwd=self.tree, env=self.env | env)

    def migrate(self):
        self.manage("migrate", DATABASE_URL=self.stack.database_url)

    def start_worker(self):
        start = platform_commands.worker if self.tree == TREE else sekali_worker
        command = start(self.env, f"{self.name}-{len(self.stack.workers)}", "--concurrency=2")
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


@contextmanager
def deployed(lab, commit, apps, tmp_path_factory):
    """The stack and the database of an earlier release, that release, and this one."""
    url = lab.postgres.create("rolling_deploy")
    parts = urlsplit(url)
    login = f"restricted:{parts.password}@{parts.hostname}:{parts.port}"
    env = {
        "EXTRA_APPS": apps,
        "PYTHONPATH": str(APPS),
        "DATABASE_URL": parts._replace(netloc=login).geturl(),
    }
    with lab.postgres.connect("rolling_deploy") as database:
        database.execute(f"CREATE ROLE restricted LOGIN PASSWORD '{parts.password}'")
        try:
            with Stack(lab, url, env=env, name=f"rolling-{commit}-{apps}") as stack:
                old = Release(stack, "old", check_out(commit, tmp_path_factory))
                if commit == COMMITS["0.17.0"]:
                    old.env["SEKALI_DEFAULTS"] = "0.17"
                old.migrate()
                (tables,) = database.execute(TABLES).fetchone()
                database.execute(RESTRICT.format(role="restricted", tables=tables))
                yield stack, database, old, Release(stack, "new")
                assert database.execute(FORBIDDEN).fetchall() == []
                lines = [line for worker in stack.workers for line in worker.log_lines()]
                assert [line for line in lines if line["level"] in ("error", "critical")] == []
        finally:
            database.execute("DROP OWNED BY restricted; DROP ROLE restricted")


def effects_in(database, start=""):
    query = "SELECT name FROM auth_group WHERE name ~ %s ORDER BY id"
    rows = database.execute(query, [f"^{start}.* (old|new) "])
    return [name.split()[:2] for (name,) in rows]


def test_an_old_web_process_stores_calls_throughout_the_upgrade(
    lab, postgres, broker, locks, cache_server, tmp_path_factory
):
    with deployed(lab, PREVIOUS, "journeys", tmp_path_factory) as (_, database, old, new), old:
        effects = partial(effects_in, database)

        def send_stops(release, count):
            """Send the first ``count`` stops, of which the earlier ones are resends."""
            for n in range(count):
                release.evaluate(f"stop.using(key='{n}').enqueue('stop-{n}').id")

        old_worker = old.start_worker()
        before = old.travel("before")
        send_stops(old, 8)
        wait_until(lambda: effects("before"))
        assert old_worker.terminate() == 0
        waiting = old.travel("waiting")

        new.migrate()
        # The old process has prepared its statements before the migration.
        migrated = old.travel("migrated")
        send_stops(old, 12)
        new.start_worker()
        assert old.finish(before) == ["old", "new", "5.00"]
        with new:
            send_stops(new, 16)
            send_stops(old, STOPS)
            results = [new.finish(waiting), new.finish(migrated), old.finish(new.travel("last"))]
        assert results == [["new", "new", "5.00"]] * 3
        wait_until(lambda: len(effects("stop")) == STOPS)
        assert [name for name, _ in effects("stop")] == [f"stop-{n}" for n in range(STOPS)]

        names = [name for name, _ in effects()]
        assert len(names) == len(set(names)) == 4 * 4 + STOPS
        ours = "SELECT DISTINCT state FROM operations_operation WHERE kind LIKE 'journeys.%'"
        assert database.execute(ours).fetchall() == [("done",)]


@pytest.mark.parametrize("release", ["0.4.0", "0.17.0", "0.19.0"])
def test_what_a_release_left_waiting_runs_once_on_celery_worker(
    lab, postgres, broker, locks, cache_server, tmp_path_factory, release
):
    """For a rate, a dead call, a debounce, a signal, a sleep, a schedule and ``on_failure``."""
    apps = "journeys,deliveries"
    with deployed(lab, COMMITS[release], apps, tmp_path_factory) as (_, database, old, new):
        old.manage("shell", "-v0", "-c", "import leave_waiting")
        waits = "SELECT bool_or(throttled), bool_or(parked), bool_or(asleep), count(unique_key)"
        found = database.execute(f"{waits} FROM operations_operation").fetchone()
        assert found == (True, True, True, 1)
        states = "SELECT kind, state, asleep FROM operations_operation"
        assert set(database.execute(states)) >= {
            ("deliveries.send", "pending", True),
            ("deliveries.rest", "pending", True),
            ("deliveries.load", "dead", False),
        }

        new.migrate()
        database.execute(
            "UPDATE operations_operation SET due_at = now(), not_before = now() "
            "WHERE kind = 'deliveries.count'"
        )
        database.execute("UPDATE operations_storedschedule SET next_at = now(), due_at = now()")
        new.start_worker()
        new.manage("shell", "-v0", "-c", RESUME)
        loads = [f"load-{n}" for n in range(3)]
        expected = ["by-road", "sent", "parked", "rested", "lost-apology", "count", "tick", *loads]
        expected += [f"notify-{n}" for n in range(8)]
        for name in expected:
            wait_until(partial(effects_in, database, name), message=f"{name} has not run")
        assert sorted(name for name, _ in effects_in(database)) == sorted(expected)
        assert [name for name, _ in effects_in(database, "load")] == loads
