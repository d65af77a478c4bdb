"""``python selections.py STEP...``: seeded calls, and random commands that select among them.

Each step prints one line of JSON.
"""

import io
import json
import os
import random
import sys
from importlib.util import find_spec

import django

django.setup()

from django.core.management import CommandError, call_command  # noqa: E402
from django.db import connection, transaction  # noqa: E402
from store.operations import app, charge, export, send  # noqa: E402

from operations import testing  # noqa: E402
from operations.celery.tasks import declaration  # noqa: E402
from operations.models import Operation, ReplayRun  # noqa: E402

if find_spec("operations.operators"):
    from operations.operators.bulk_actions import progress
else:
    from operations.bulk_actions import progress

SEED, SCENES = 53, 70
CUSTOMERS, TENANTS = (1, 2, 100, 101), ("acme", "globex")
PACE = "--rate=1000 --canary=0"
progress.SECONDS, progress.QUEUED = 120, 200
declaration.declare_all(app.tasks)  # as a worker does, so that runs know celery.map


def command(line):
    output = io.StringIO()
    try:
        call_command(*line.split(), "--json", stdout=output, stderr=io.StringIO())
    except CommandError as error:
        return {"exit": error.returncode}
    return {"exit": 0, "json": json.loads(output.getvalue())}


def advance(steps):
    for _ in range(steps):
        ReplayRun.objects.update(tokens=1000)
        progress.advance_runs()


def migrate():
    call_command("migrate", verbosity=0)


def fill():
    chance = random.Random(SEED)

    def call(count):
        for _ in range(count):
            customer, scope = chance.choice(CUSTOMERS), chance.choice(TENANTS)
            chance.choice([send, send, export]).apply_async([customer], scope=scope)
            charge.using(scope=scope).enqueue(customer, chance.choice([100, -1]))
        send.map([1, 1]).delay(), send.map([1, 100]).delay()

    os.environ["BROKEN"] = "1"
    call(16)
    testing.drain(raise_errors=False)
    command(f"sekali calls bulk-run-again mail.* --state=done --limit=2 --reason=r {PACE}")
    finish()
    call(6)
    command("sekali calls bulk-cancel * --reason=r")
    call(10)


def random_lines(chance):
    """The preview of a random action, and the command that starts it."""
    filters = [
        f"--where=customer_id={chance.choice(CUSTOMERS)}",
        f"--tenant={chance.choice(TENANTS)}",
        f"--queue={chance.choice(['celery', 'slow'])}",
        f"--limit={chance.randint(1, 4)}",
        "--since=2020-01-01",
    ]
    options = " ".join(chance.sample(filters, chance.randint(0, 2)))
    action = chance.choice(["cancel", "run-again", "run-again", "replay", "discard"])
    if action in ("replay", "discard"):
        kind = chance.choice(["--task=mail.send", "--task=billing.charge", "--category=bug"])
        line = f"sekali dead-letters {action} {kind} {options} --reason=r {PACE}"
        return f"{line} --dry-run", line
    pattern = chance.choice(["*", "mail.*", "mail.send", "billing.*", "* --operations"])
    line = f"sekali calls bulk-{action} {pattern} {options}"
    if action == "cancel":
        return line, f"{line} --reason=r {chance.choice(['', '--no-wait'])}"
    line += chance.choice(["", " --state=done", " --state=cancelled", " --state=dead"])
    return line, f"{line} --reason=r {PACE}"


def runs():
    return [
        {
            "stored": [run.action, run.state, run.digest, run.filter, run.selection],
            "counts": [run.waiting, run.in_progress, run.succeeded, run.failed, run.skipped],
            "items": list(run.items.order_by("letter").values_list("letter", "state", "note")),
        }
        for run in ReplayRun.objects.filter(pk__gt=100).order_by("pk")
    ]


def play():
    """Each scene is rolled back, so that both releases begin it with the same rows."""
    chance, scenes = random.Random(SEED), {}
    for _ in range(SCENES):
        preview, start = random_lines(chance)
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("SELECT setval('operations_replayrun_id_seq', 100)")
            outputs = {"preview": command(preview), "start": command(start)}
            advance(3)
            calls = Operation.objects.order_by("seq").values_list("kind", "state", "queue", "scope")
            scenes[start] = {"outputs": outputs, "runs": runs(), "calls": list(calls)}
            transaction.set_rollback(True)
    return scenes


def begin():
    """Leave two runs of each action: one that has made steps, and one that has made none."""
    slow = "--reason=r --rate=1000 --canary=1 --failure-limit=1"
    command(f"sekali dead-letters replay --task=mail.send --tenant=acme {slow}")
    command(f"sekali calls bulk-run-again mail.* --state=done {slow}")
    advance(1)
    command(f"sekali dead-letters discard --task=billing.charge --tenant=acme {slow}")
    command("sekali calls bulk-cancel billing.* --operations --limit=2 --no-wait --reason=r")
    advance(1)
    command(f"sekali dead-letters replay --task=mail.send {slow}")
    command(f"sekali dead-letters discard --task=billing.charge {slow}")
    command(f"sekali calls bulk-run-again * --state=cancelled --where=customer_id=1 {slow}")
    command("sekali calls bulk-cancel billing.* --operations --no-wait --reason=r")
    return runs()


def finish():
    for _ in range(8):
        advance(2)
        testing.drain(raise_errors=False)
    return runs()


for step in sys.argv[1:]:
    print(json.dumps(globals()[step]()))  # noqa: T201
