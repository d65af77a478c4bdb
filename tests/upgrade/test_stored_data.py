"""What an earlier release stored, with its own code, opens whole and runs to its end."""

import json
import re
import sys
from contextlib import closing
from types import SimpleNamespace
from uuid import UUID

import httpx
import psycopg
import pytest

from deploy.local import TREE
from tests.host.installation import HostProject, run
from tests.lab.processes import Stack
from tests.lab.waiting import wait_until
from tests.sandbox.controls import SandboxControls
from tests.upgrade.releases import (
    APPS,
    BETWEEN,
    COMMITS,
    OLDEST,
    PREVIOUS,
    check_out,
    previous_release,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

#: For each key, the state of its operation before the upgrade and at the end.
STATES = {
    "pending": ("pending", "done"),
    "running": ("running", "done"),
    "retrying": ("pending", "done"),
    "deferred": ("pending", "done"),
    "replayed": ("pending", "done"),
    "dead": ("dead", "done"),
    "done": ("done", "done"),
    "failed": ("failed", "failed"),
    "cancelled": ("cancelled", "cancelled"),
    "discarding": ("dead", "cancelled"),
}
FILL = """
from django.core.management import call_command
call_command("migrate", verbosity=0)
import buy, fill
"""


def states(database):
    query = "SELECT payload->>'state', state FROM operations_operation WHERE kind = 'parcels.send'"
    return dict(database.execute(query).fetchall())


def purchases(database):
    query = "SELECT id::text, state FROM operations_operation WHERE kind = %s ORDER BY seq"
    return dict(database.execute(query, ["purchases.purchase"]).fetchall())


def rows(database):
    return [
        row
        for table in ("operation", "idempotencyrecord", "attempt", "deadletter", "auditentry")
        for (row,) in database.execute(f"SELECT to_jsonb(t) FROM operations_{table} t ORDER BY id")
    ]


@pytest.fixture(
    scope="module",
    params=[OLDEST, *(pytest.param(each, marks=pytest.mark.release) for each in BETWEEN), PREVIOUS],
)
def upgraded(request, lab, tmp_path_factory):
    """This release, running on a database that an earlier one has created and filled."""
    release = request.param
    for server in lab.servers:
        server.start()
    for server in (lab.broker, lab.locks, lab.cache):
        server.flush()
    url = lab.postgres.create(f"release_{release}")
    env = {"EXTRA_APPS": "tests.upgrade.released.parcels"}
    with (
        Stack(lab, url, env=env, name=release) as stack,
        psycopg.connect(url, autocommit=True) as database,
        closing(SandboxControls(stack.sandbox_url)) as sandbox,
    ):
        stack.sandbox.start()
        old = {name: value for name, value in stack.env.items() if not name.startswith("SEKALI_")}
        old |= {"EXTRA_APPS": "parcels", "PYTHONPATH": str(APPS), "BEFORE_UPGRADE": "1"}
        tree = check_out(release, tmp_path_factory)
        token = run(sys.executable, "manage.py", "shell", "-v0", "-c", FILL, cwd=tree, env=old)
        assert states(database) == {key: state for key, (state, _) in STATES.items()}
        assert list(purchases(database).values()) == ["pending", "dead"] * 2

        stack.env["SEKALI_UNDO_TIME"] = "0.1"
        before = rows(database)
        stack.manage("migrate")
        after = rows(database)
        sandbox.faults()
        database.execute(
            "UPDATE operations_operation SET due_at = now(), not_before = now() "
            "WHERE due_at IS NOT NULL AND kind = 'parcels.send'"
        )
        with lab.locks.client() as client:
            for key in client.scan_iter():
                if 0 < client.ttl(key) <= 30:  # the lease of the process that was killed
                    client.expire(key, 2)
        stack.start(workers=0, dispatchers=0).add_celery_worker("--concurrency=2")
        yield SimpleNamespace(
            release=release,
            stack=stack,
            database=database,
            sandbox=sandbox,
            token=token,
            before=before,
            after=after,
        )


def replay(stack, kind):
    stack.manage(
        "sekali", "dead-letters", "replay", f"--task={kind}", "--by=operator", "--reason=fixed"
    )


def test_the_migrations_keep_every_value(upgraded):
    for old_row, row in zip(upgraded.before, upgraded.after, strict=True):
        assert old_row.items() <= row.items()


def test_every_state_runs_to_its_end(upgraded):
    stack, database = upgraded.stack, upgraded.database
    replay(stack, "parcels.send")
    wait_until(lambda: states(database) == {key: end for key, (_, end) in STATES.items()})

    login = {"Authorization": f"Bearer {upgraded.token}"}
    with httpx.Client(base_url=stack.api_url, headers=login, timeout=60) as client:
        for key, (_, end) in STATES.items():
            body = {"state": key, "price": "9.5", "day": "2026-01-02"}
            same, other = (
                client.post("/api/v1/parcels", json=sent, headers={"Idempotency-Key": key})
                for sent in (body, body | {"pieces": 2})
            )
            assert (same.status_code, same.json()["state"], other.status_code) == (
                200,
                end,
                422,
            )
            assert same.json()["result"] == ({"sent": key} if end == "done" else None)
    effects = database.execute(
        "SELECT split_part(name, ' ', 1) FROM auth_group WHERE name ~ ' [0-9a-f-]{36}$'"
    )
    assert sorted(name for (name,) in effects) == sorted(
        {*STATES, "recalled"} - {"failed", "cancelled"}
    )


def test_each_purchase_is_charged_once(upgraded):
    replay(upgraded.stack, "purchases.purchase")
    wait_until(lambda: set(purchases(upgraded.database).values()) == {"done"})
    charged = [charge["key"].partition(":")[0] for charge in upgraded.sandbox.charges()]
    assert sorted(charged) == sorted(purchases(upgraded.database))


def test_a_pause_lasts_until_it_is_resumed(upgraded):
    def paused_after(verb, *arguments):
        upgraded.stack.manage("sekali", "tasks", verb, "parcels.hold", *arguments, "--reason=r")
        query = "SELECT kind FROM operations_kindcontrol WHERE paused"
        return upgraded.database.execute(query).fetchall()

    has_pauses = upgraded.release != OLDEST
    assert paused_after("limit", "--rate=5") == [("parcels.hold",)] * has_pauses
    assert paused_after("resume") == []


def evaluate(project, *expressions, **env):
    """Return the values of expressions among the names of ``depot.client``."""
    code = f"""
import django, json
django.setup()
from django.core.management import call_command
call_command("migrate", verbosity=0)
from depot.client import *
print(json.dumps([{", ".join(expressions)}], default=str))
"""
    return json.loads(project.run("-c", code, **env).splitlines()[-1])


@pytest.mark.in_ci("0.17.0-none", "0.19.0-*")
@pytest.mark.parametrize(
    ("release", "defaults"), [*((each, "none") for each in [*COMMITS][2:]), ("0.17.0", "0.17")]
)
def test_a_projects_tasks_steps_and_responses_go_on(
    lab, postgres, broker, tmp_path, tmp_path_factory, release, defaults
):
    minor, url = int(release.split(".")[1]), postgres.create("depot")
    old = previous_release(tmp_path, tmp_path_factory, COMMITS[release])
    old = {"PYTHONPATH": f"{old['PYTHONPATH']}:{APPS}", "BEFORE_UPGRADE": "1"}
    if defaults != "none":
        old["SEKALI_DEFAULTS"] = defaults
    env = {
        "PYTHONPATH": f"{TREE}:{APPS}",
        "DJANGO_SETTINGS_MODULE": "depot.settings",
        # The shop's worker of ``upgraded`` may still read the queue ``celery`` in database 0.
        "REDIS_URL": re.sub(r"/\d*$", "/5", broker.url),
        "MINOR": str(minor),
        "C_FORCE_ROOT": "1",
    }
    with (
        HostProject(lab, sys.executable, tmp_path, url, **env) as project,
        psycopg.connect(url, autocommit=True) as database,
    ):
        expected = ["leg Decimal('1.25')", "travel depot.leg sk_test_depot Decimal('0.50')"]
        expected += ["order"] * (minor >= 10)
        operator = "User.objects.create_superuser('operator')"
        *_, response = evaluate(project, operator, "begin_journey()", "order(1)", **old)
        callers = ["base"] * (4 <= minor < 18) + ["durable"] * (minor >= 5)
        if "base" in callers:
            evaluate(project, "call_tasks('base')", "leave_dead_letter()", BASE_CLASS="1", **old)
        elif callers:
            evaluate(project, "leave_dead_letter()", **old)
        expected += ["dead urgent 3"] * bool(callers)
        if "durable" in callers:
            evaluate(project, "call_tasks('durable')", **old)
        for each in callers:
            expected += [f"{each}-usual celery {UUID(int=7)!r}"]
            expected += [f"{each}-urgent urgent 1", f"{each}-long urgent 2"]
        encrypted = "SELECT FROM operations_step WHERE result ~ 'encrypted_result'"
        assert database.execute(encrypted).rowcount == (2 if minor >= 18 else defaults == "0.17")

        resends = [f"call_tasks({each!r})" for each in callers]
        same, other, *_ = evaluate(project, "order(1)", "order(2)", "end_journey()", *resends)
        if minor >= 10:
            assert (response, same, other[0]) == ([201, {"pieces": 1}], response, 422)
        project.start("-m django sekali_worker -c 1", ready="ready.")
        if callers:
            project.start("-m celery -A depot.celery worker -l INFO -c 1 -Q celery,urgent")
            replay = "sekali dead-letters replay --task=depot.ship --by=operator --reason=fixed"
            project.run("-m", "django", *replay.split())
        open_calls = """
        SELECT kind, state, deferred_why, parked, (due_at - now())::text, (sent_at - now())::text
        FROM operations_operation WHERE kind ~ 'depot' AND state <> 'done'
        """
        wait_until(lambda: not database.execute(open_calls).fetchall())
        effects = database.execute(
            "SELECT split_part(name, '#', 1) FROM auth_group WHERE name ~ '#'"
        )
        assert sorted(name for (name,) in effects) == sorted(expected)
