"""Tasks that look at their database session, and then leave something in it."""

import os
import sys
from contextlib import nullcontext, suppress

import psycopg
from celery import signals
from django.contrib.auth.models import Group
from django.db import Error, connections, transaction
from django.db.backends.signals import connection_created
from mysite import app
from psycopg.types.string import TextLoader

from shop.notes import note, wait_at
from shop.tasks import add

LOOK = """
SELECT 1, current_setting('app.tenant', true), current_user::text, current_setting('search_path'),
    current_setting('TimeZone'), current_setting('statement_timeout'), current_setting('work_mem'),
    (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()),
    (SELECT count(*) FROM pg_cursors), (SELECT count(*) FROM pg_prepared_statements),
    pg_my_temp_schema()::int, current_setting('transaction_read_only')
"""
SET_TENANT = "SELECT set_config('app.tenant', '7', true)"
#: What earlier tasks have kept, and the connections that Django has announced to this one.
held, created = [], []
#: The gate of each visit so far.
gates = []
connection_created.connect(
    lambda connection, **_: hasattr(connection, "is_sekalis") or created.append(connection.alias),
    weak=False,
)


@signals.worker_process_init.connect
def change_limits(**_):
    """A test that must know which session a task gets does not depend on the machine's speed."""
    if module := sys.modules.get("operations.celery.child.kept_sessions"):
        for name in ("LONGEST_IDLE", "OLDEST", "BUSY", "IN_A_ROW"):
            setattr(module, name, float(os.environ.get(name, getattr(module, name))))
        briefly = module._briefly  # only the gate "silent" needs the deadline for a response
        module._briefly = lambda: briefly() if gates[-1:] == ["silent"] else nullcontext()
        if "TRUSTS_ALL" in os.environ:
            module.session_changes.undone_by_reset = lambda _raw: lambda _sql: True


def sql(statement):
    return lambda db: db.cursor().execute(statement)


def use_orm(db):
    groups = Group.objects.using(db.alias)
    with transaction.atomic(db.alias):
        groups.get_or_create(name="a")
        list(groups.select_for_update())
        add.delay(1, 2)


def leave_iterator(db):
    held.append(cursor := db.chunked_cursor())
    cursor.execute("SELECT generate_series(1, 9)")


def change_client(db):
    raw = db.connection
    raw.adapters.register_loader("int4", TextLoader)
    raw.prepare_threshold, raw.read_only = 0, True
    psycopg.Cursor(raw).execute("SELECT 1")
    held.append(raw.cursor())


def use_earlier_cursor(_db):
    try:
        held.pop().execute("SELECT 1")
    except psycopg.Error as error:
        return str(error)
    return "It still works."


def copy_out(query, db):
    with db.cursor().copy(f"COPY ({query}) TO STDOUT") as rows:
        list(rows)


def catch_error(db):
    with suppress(Error):
        db.cursor().execute("SELECT 1 / 0")


def fork(_db):
    if not (child := os.fork()):
        os._exit(0)
    os.waitpid(child, 0)


def fail(_db):
    raise ValueError("The task fails.")


HARMLESS = {
    "nothing": lambda _: None,
    "ORM": use_orm,
    "both databases": lambda _: Group.objects.count(),
    "iterator": leave_iterator,
    "COPY": lambda db: copy_out("SELECT 1", db),
    "time-out": sql("SET statement_timeout = 77000"),
    "search path": sql("SET search_path = pg_catalog"),
    "trigger that writes": sql("INSERT INTO audited VALUES (1)"),
    "client": change_client,
    "earlier cursor": use_earlier_cursor,
}
HARMFUL = {
    "setting": sql("SET app.tenant = 7"),
    "local setting": sql("BEGIN; SET LOCAL app.tenant = 7; COMMIT"),
    "set_config": sql(SET_TENANT),
    "function": sql("SELECT become()"),
    "trigger": sql("INSERT INTO watched VALUES (1)"),
    "lock": sql("SELECT pg_advisory_lock(1)"),
    "temporary table": sql("CREATE TEMP TABLE scratch ()"),
    "raw connection": lambda db: db.connection.execute(SET_TENANT),
    "own cursor": lambda db: psycopg.Cursor(db.connection).execute(query=SET_TENANT),
    "server's cursor": lambda db: db.chunked_cursor().execute(SET_TENANT),
    "stream": lambda db: list(db.connection.cursor().stream(SET_TENANT)),
    "many": lambda db: db.cursor().executemany(SET_TENANT, [()]),
    "COPY of a function": lambda db: copy_out(SET_TENANT, db),
    "open transaction": sql("BEGIN READ ONLY"),
    "caught error": catch_error,
    "failure": fail,
    "close": lambda db: db.close(),
    "fork": fork,
    "parameters": lambda db: db.settings_dict["OPTIONS"].update(options="-c work_mem=7MB"),
    "first with new parameters": lambda _: None,
    "environment": lambda _: os.environ.update(PGAPPNAME="changed"),
}


@app.task
def visit(alias, action="nothing", gate=""):
    gates.append(gate)
    if gate:
        note("waiting", gate)
        wait_at(gate)
    db = connections[alias]
    was_closed = db.connection is None
    created.clear()
    with db.cursor() as cursor:
        cursor.execute("SELECT inet_server_port()")
        (port,) = cursor.fetchone()
        cursor.execute(LOOK)
        seen = [*cursor.fetchone(), was_closed, *created]
    session = [db.connection.info.backend_pid, port]
    try:
        result = (HARMLESS | HARMFUL)[action](db)
        seen.append(result if isinstance(result, str) else None)
    finally:
        note("visit", alias, action, session, seen)


def visit_all(*calls):
    for arguments in calls:
        visit.delay(*arguments)


def try_each(alias):
    """The first visit makes the child count as busy. The last one sees what the others left."""
    visit_all(*([alias, action] for action in ["nothing", *HARMLESS, *HARMFUL, "nothing"]))
    return [*HARMLESS], [*HARMFUL]
