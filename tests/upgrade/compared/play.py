"""``python play.py IDS OUTPUT``: play each scene of ``script.txt`` on a copy of the database."""

import io
import json
import multiprocessing
import os
import shlex
import sys
import time
from contextlib import redirect_stderr, redirect_stdout, suppress
from pathlib import Path

import django
import psycopg
from django.core.management import execute_from_command_line
from django.db import connection

TABLES = ("operation", "deadletter", "auditentry", "kindcontrol", "replayrun", "apitoken")
forks = multiprocessing.get_context("fork")


def scenes():
    text = (Path(__file__).parent / "script.txt").read_text()
    parts = ([line for line in part.splitlines() if line[0] != "#"] for part in text.split("\n\n"))
    return list(filter(None, parts))


def parsed(text):
    """Texts for people may change in any release."""
    with suppress(ValueError):
        return json.loads(text)
    return None


def command(line):
    output, code = io.StringIO(), 0
    with redirect_stdout(output), redirect_stderr(io.StringIO()):
        try:
            execute_from_command_line(["manage.py", *shlex.split(line)])
        except SystemExit as error:
            code = error.code or 0
    return {"exit": code, "json": parsed(output.getvalue())}


def request(method, url, body="{}"):
    from django.contrib.auth.models import User
    from rest_framework.test import APIClient

    client = APIClient(headers={"Idempotency-Key": "order-1"})
    client.force_authenticate(
        User.objects.get(username="operator" if "ops/" in url else "customer")
    )
    response = client.generic(method, url, "" if method == "GET" else body, "application/json")
    return {"status": response.status_code, "json": parsed(response.content)}


def work():
    """Run everything that waits, and carry out all runs."""
    from operations import testing

    connection.close()
    dispatcher = forks.Process(target=command, args=["dispatch"])
    dispatcher.start()
    try:
        deadline, is_over = time.monotonic() + 120, False
        while not is_over:
            assert time.monotonic() < deadline, "a run does not end"
            runs = command("sekali bulk-actions list --json")["json"]
            is_over = all(run["state"] in ("done", "cancelled") for run in runs)
            testing.drain(raise_errors=False)
    finally:
        dispatcher.kill()
    return {}


def rows():
    found = {}
    with connection.cursor() as cursor:
        for table in TABLES:
            order = {"operation": "seq", "kindcontrol": "kind"}.get(table, "id")
            cursor.execute(f"SELECT row_to_json(t) FROM operations_{table} t ORDER BY {order}")
            found[table] = [row for (row,) in cursor]
    for row in found["kindcontrol"] + found["auditentry"]:
        del row["id"]  # it follows the order of the kinds
    return found


def play(scene, ids, output):
    connection.settings_dict["NAME"] += "_scene"
    for line in scene:
        filled = line
        for name, id in ids.items():
            filled = filled.replace(f"<{name}>", id)
        if line == "WORK":
            result = work()
        elif line.startswith(("GET", "POST", "PATCH")):
            result = request(*filled.split(" ", 2))
        else:
            result = command(filled)
        with output.open("a") as file:
            print(json.dumps([scene[0], line, result]), file=file)
    with output.open("a") as file:
        print(json.dumps([scene[0], "ROWS", rows()]), file=file)


def main(ids, output):
    django.setup()
    execute_from_command_line(["manage.py", "migrate", "-v0"])
    connection.close()
    name = os.environ["PGDATABASE"]
    for scene in scenes():
        with psycopg.connect(dbname="postgres", autocommit=True) as server:
            # Without FORCE, which this role may not use on an autovacuum worker.
            server.execute(f"DROP DATABASE IF EXISTS {name}_scene")
            server.execute(f"CREATE DATABASE {name}_scene TEMPLATE {name}")
        player = forks.Process(target=play, args=[scene, json.loads(ids), Path(output)])
        player.start()
        player.join()
        assert player.exitcode == 0, scene


if __name__ == "__main__":
    main(*sys.argv[1:])
